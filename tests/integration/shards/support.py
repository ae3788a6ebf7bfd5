"""Real shards beside the test's database, of the same kind and on the same server."""

import json
import sqlite3
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta

import pytest
from django.db import connection, connections

from django_backwave import schedule
from django_backwave.features.schedules import declared as declarations
from django_backwave.models import Job
from django_backwave.store.database import unresponsive
from tests.app.models import Entry
from tests.support.tcp_proxy import Proxy

ALIASES = ["eu", "us", "asia", "africa"]

#: The marks of each module that has shards.
SHARDED = [pytest.mark.usefixtures("shards"), pytest.mark.django_db(transaction=True, databases="__all__")]


class Shards:
    """The last shard is behind a proxy, unless it is a file."""

    def __init__(self, stack, folder):
        self.changes = {alias: {"NAME": _copy_database(alias, folder, stack)} for alias in ALIASES}
        self.proxy = None
        if connection.vendor != "sqlite":
            port = connection.settings_dict["PORT"] or {"postgresql": 5432, "mysql": 3306}[connection.vendor]
            self.proxy = stack.enter_context(Proxy(int(port)))
            self.changes[ALIASES[-1]] |= {"HOST": "127.0.0.1", "PORT": str(self.proxy.port)}
        for alias, changes in self.changes.items():
            connections.settings[alias] = connection.settings_dict | changes
            stack.callback(_remove_alias, alias)
        self.environment = {
            "DJANGO_SETTINGS_MODULE": "tests.integration.shards.settings",
            "BACKWAVE_TEST_SHARDS": json.dumps(self.changes),
        }

    @contextmanager
    def last_away(self):
        """The last shard refuses everybody."""
        with ExitStack() as stack:
            if self.proxy is None:
                holder = stack.enter_context(
                    closing(sqlite3.connect(self.changes[ALIASES[-1]]["NAME"], timeout=60))
                )
                holder.execute("BEGIN IMMEDIATE")
            else:
                connections[ALIASES[-1]].close()
                self.proxy.cut()
                stack.callback(self.proxy.restore)
            yield

    @contextmanager
    def last_silent(self):
        """The last shard takes connections, and says nothing."""
        self.proxy.hold()
        unresponsive._probes.clear()  # an answer to the test before would count for another 2 seconds
        try:
            yield
        finally:
            self.proxy.restore()


def _copy_database(alias, folder, stack):
    """Make an empty copy of the test's database, and return its name."""
    source = connection.settings_dict["NAME"]
    if connection.vendor == "sqlite":
        connection.ensure_connection()
        with closing(sqlite3.connect(name := str(folder / f"{alias}.sqlite3"))) as target:
            connection.connection.backup(target)
        return name
    name = f"{source}_{alias}"
    drop = f"DROP DATABASE IF EXISTS {name}" + " WITH (FORCE)" * (connection.vendor == "postgresql")
    _execute_sql(drop)
    stack.callback(_execute_sql, drop)
    if connection.vendor == "postgresql":
        _execute_sql(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            "WHERE datname = current_database() AND pid <> pg_backend_pid()",
            f"CREATE DATABASE {name} TEMPLATE {source}",
        )
    else:
        tables = connection.introspection.table_names()
        _execute_sql(
            f"CREATE DATABASE {name}",
            *(f"CREATE TABLE {name}.{each} LIKE {each}" for each in tables),
            # Without these rows, the doctor reports that the shard is not migrated.
            f"INSERT INTO {name}.django_migrations SELECT * FROM django_migrations",  # noqa: S608
        )
    return name


def _execute_sql(*statements):
    with connection.cursor() as cursor:
        for sql in statements:
            cursor.execute(sql)


def _remove_alias(alias):
    connections[alias].close()
    del connections[alias], connections.settings[alias]


def databases_with_job(result):
    """Return the databases that have a row with this job's id."""
    return [
        alias for alias in ("default", *ALIASES) if Job.objects.using(alias).filter(pk=result.id).exists()
    ]


def entry_keys(alias, prefix=""):
    return sorted(Entry.objects.using(alias).filter(key__startswith=prefix).values_list("key", flat=True))


def declare_schedule(task, name, occurrence="at", **options):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            declarations,
            "_find_origin",
            lambda: declarations.DeclarationOrigin("tests", name, at_startup=True),
        )
        return schedule(task, timedelta(hours=1), occurrence=occurrence, name=name, **options)
