"""Gives a test's session, or a real worker, another isolation level."""

import json
from contextlib import contextmanager
from unittest import mock

from django.db import connection

STRICT_LEVELS = ["REPEATABLE READ", "SERIALIZABLE"]


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


def set_session_level(level):
    scope = "SESSION CHARACTERISTICS AS" if connection.vendor == "postgresql" else "SESSION"
    execute(f"SET {scope} TRANSACTION ISOLATION LEVEL {level}")


def level_option(level):
    """Return the OPTIONS for a level. On MariaDB, REPEATABLE READ then prevents lost updates too."""
    if connection.vendor == "postgresql":
        return {"isolation_level": connection.Database.IsolationLevel[level.replace(" ", "_")]}
    if level == "REPEATABLE READ" and connection.mysql_is_mariadb:
        return {"isolation_level": level, "init_command": "SET innodb_snapshot_isolation = ON"}
    return {"isolation_level": level}


def prevents_lost_updates(level):
    """Say whether a level with `level_option` does that. MySQL has no option for it at REPEATABLE READ."""
    return level == "SERIALIZABLE" or connection.vendor == "postgresql" or connection.mysql_is_mariadb


@contextmanager
def connected_at(level):
    """Within the block, the test's connection has this level in its OPTIONS."""
    options = connection.settings_dict["OPTIONS"] | level_option(level)
    connection.close()
    with mock.patch.dict(connection.settings_dict, OPTIONS=options):
        yield
        connection.close()


def worker_environment(level):
    return {"BACKWAVE_TEST_OPTIONS": json.dumps(level_option(level))}
