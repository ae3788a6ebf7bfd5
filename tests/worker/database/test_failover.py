"""A real pair of servers: the standby is promoted, and the name of the database leads to it."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
from django.db import connections, transaction

from django_backwave.core.states import JobState
from django_backwave.monitoring.doctor import Severity
from django_backwave.monitoring.doctor.server import check_standbys
from tests.app.models import Entry
from tests.support.databases import parse_url
from tests.support.postgres_server import PostgresServer
from tests.support.processes import run_command, wait_until
from tests.support.tcp_proxy import Proxy
from tests.worker.database_servers import alias_on, query_column, server_environment
from tests.worker.notify_support import notified_worker
from tests.worker.support import attempt_history, enqueue, wait_for_state, worker

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres")]


@pytest.fixture
def primary_and_standby():
    """Give two servers with the aliases "old" and "new", and a proxy that stands for their common name."""
    with PostgresServer() as old, PostgresServer() as new, alias_on(old, "old"), Proxy(old.port) as name:
        new.follow(old)
        connections["new"] = connections["old"].copy("new")
        connections["new"].settings_dict |= parse_url(new.url("postgres"))
        yield SimpleNamespace(old=old, new=new, name=name, environment=server_environment(old, name.port))
        connections["new"].close()
        del connections["new"]


def commit_order_and_wait(key, using):
    """Commit a row with a job that looks for it, and return the job once it has succeeded."""
    with transaction.atomic(using=using):
        Entry.objects.using(using).create(key=key)
        job = enqueue("entry_exists", key, using=using)
    return wait_for_state(job, JobState.SUCCEEDED)


@pytest.mark.parametrize("options", [{}, {"pool": True}], ids=["plain", "pool"])
def test_worker_switches_to_the_new_primary_when_the_old_one_turns_read_only(primary_and_standby, options):
    """The worker is idle at the switch, and none of its connections breaks."""
    given = primary_and_standby.environment | {"BACKWAVE_TEST_OPTIONS": json.dumps(options)}
    with notified_worker("--concurrency", "1", **given) as process:
        commit_order_and_wait("before", "old")
        wait_until(lambda: query_column("new", "SELECT 1 FROM django_backwave_attempt"))
        primary_and_standby.new.promote()
        primary_and_standby.name.target = primary_and_standby.new.port
        query_column("old", "ALTER SYSTEM SET default_transaction_read_only = on")
        query_column("old", "SELECT pg_reload_conf()")

        after = commit_order_and_wait("after", "new")
        commit_order_and_wait("notified", "new")
        process.wait_for(f"job={after.pk}")

    assert (after.output, attempt_history(after)) == (True, [(1, "succeeded")])
    assert not process.lines_with("action=commits_lost")


def test_failover_that_loses_commits_logs_commits_lost(primary_and_standby):
    with worker("--poll", "0.1", **primary_and_standby.environment) as process:
        primary_and_standby.new.promote()
        lost = commit_order_and_wait("lost", "old")
        process.wait_for(f"job={lost.pk}", "outcome=succeeded")
        primary_and_standby.old.stop("immediate")
        process.wait_for("action=database_trouble", "connection failed")
        primary_and_standby.name.target = primary_and_standby.new.port

        process.wait_for("ERROR", "action=commits_lost", f"job={lost.pk}")
        assert commit_order_and_wait("after", "new").output is True

    assert len(process.lines_with("action=commits_lost")) == 1
    assert process.lines_with("action=") == process.lines, "a driver's message takes one line"


def test_the_doctor_notes_an_asynchronous_standby(primary_and_standby):
    [note] = wait_until(lambda: list(check_standbys(using="old")))

    assert note.severity is Severity.NOTE
    assert note.text.startswith("1 standby streams asynchronously")
    assert run_command("backwave_doctor", **primary_and_standby.environment).code == 0

    query_column("old", "ALTER SYSTEM SET synchronous_standby_names = '*'")
    query_column("old", "SELECT pg_reload_conf()")
    wait_until(lambda: not list(check_standbys(using="old")))
