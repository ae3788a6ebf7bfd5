"""On SQLite without OPTIONS, all that writes waits for another writer, and all that reads doesn't.

SQLite waits for its write lock only in a transaction that has read nothing yet.
"""

from __future__ import annotations

import sqlite3
import time
from contextlib import closing, contextmanager, nullcontext
from datetime import timedelta
from io import StringIO
from types import SimpleNamespace

import pytest
from django.contrib.admin.utils import quote
from django.core.management import call_command
from django.db import OperationalError, connection, transaction

import django_backwave
from django_backwave import JobState, enqueue_many, first_time, job, operations, schedules, send_event
from django_backwave.amqp import publish
from django_backwave.core.policy import Backoff
from django_backwave.models import Job
from tests.admin.conftest import admin_url, staff_client
from tests.app.jobs import add
from tests.app.models import Entry
from tests.store.limits import handlers as limited
from tests.support.factories import FAILED, NOW, claimed_job, make_report, settle_reports

pytestmark = [pytest.mark.only_on("sqlite"), pytest.mark.django_db(transaction=True, databases="__all__")]

#: Seconds for which a statement waits for the lock here.
TIMEOUT = 0.05


@job(takes_context=True, steps=["approved"])
def waiting(context):
    return context.receive("approved")


@pytest.fixture(autouse=True)
def default_sqlite_file(tmp_path):
    """Make `default` a copy of the database, set up as `startproject` does it."""
    path = tmp_path / "db.sqlite3"
    connection.ensure_connection()
    with closing(sqlite3.connect(path)) as copy:
        connection.connection.backup(copy)
        copy.execute("PRAGMA journal_mode=DELETE")
    connection.close()
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(connection.settings_dict, "NAME", str(path))
        patch.setitem(connection.settings_dict, "OPTIONS", {})
        with connection.cursor() as cursor:
            cursor.execute("PRAGMA synchronous=OFF")
        yield path
        connection.close()


@contextmanager
def hold_write_lock(default_sqlite_file):
    """Hold the write lock until a statement has waited for it, and give the statements that did.

    A slow machine can make a statement seem to have waited, but never the reverse.
    """
    waited = []

    def watch(execute, sql, *rest):
        sent = time.monotonic()
        try:
            return execute(sql, *rest)
        except OperationalError:
            if time.monotonic() - sent < TIMEOUT:
                raise
        waited.append(sql)
        other.rollback()
        return execute(sql, *rest)

    with connection.cursor() as cursor:
        cursor.execute(f"PRAGMA busy_timeout={TIMEOUT * 1000:.0f}")
    with closing(sqlite3.connect(default_sqlite_file)) as other, connection.execute_wrapper(watch):
        other.execute("BEGIN IMMEDIATE")
        yield waited


@pytest.fixture
def existing_rows():
    """What the operations work on."""
    dead = claimed_job(max_attempts=1, name=add.job_name, backoff=Backoff(base=1, cap=1))
    settle_reports(make_report(dead, FAILED))
    schedules.put("nightly", add, "0 3 * * *", args=[1])
    return SimpleNamespace(
        dead=dead.job_id,
        ready=[add.using(key=key).enqueue(1).id for key in "ab"],
        waiting=waiting.enqueue(),
        prepared=add.prepare(1),
    )


WRITES = {
    "save": lambda it: Entry(key="a").save(),
    "enqueue": lambda it: add.enqueue(1),
    "limited": lambda it: limited.text.enqueue(),
    "many": lambda it: enqueue_many(add, [((1,), {}), ((2,), {})]),
    "key": lambda it: add.using(key="c").enqueue(1),
    "replace": lambda it: add.using(key="a", on_conflict="replace").enqueue(2),
    "after": lambda it: add.using(after=[it.waiting]).enqueue(1),
    "outbox": lambda it: add.using(outbox="default", key="c", after=[it.waiting]).enqueue(1),
    "prepared": lambda it: it.prepared.enqueue(),
    "publish": lambda it: publish("orders", "order.paid", {}, sequence="order:7"),
    "first_time": lambda it: transaction.atomic(first_time)("stripe", "evt_1"),
    "send_event": lambda it: send_event(it.waiting, "approved"),
    "result.cancel": lambda it: it.waiting.cancel(),
    "result.requeue": lambda it: it.waiting.requeue(),
    "result.discard": lambda it: it.waiting.discard(),
    "cancel": lambda it: operations.cancel(it.ready),
    "requeue": lambda it: operations.requeue([it.dead]),
    "discard": lambda it: operations.discard([it.dead]),
    "run_again": lambda it: operations.run_again([it.dead]),
    "reschedule": lambda it: operations.reschedule(it.ready, NOW),
    "run_now": lambda it: operations.run_now(it.ready),
    "change": lambda it: operations.change(it.ready, priority=1),
    "pause": lambda it: operations.pause(queue="default"),
    "resume": lambda it: operations.resume(queue="default"),
    "set_limit": lambda it: operations.set_limit("crm", at_once=2),
    "reset_limit": lambda it: operations.reset_limit("crm"),
    "open_limit": lambda it: operations.open_limit("crm"),
    "cancel_matching": lambda it: operations.cancel_matching(queue="default"),
    "requeue_matching": lambda it: operations.requeue_matching(state=JobState.DEAD_LETTERED),
    "discard_matching": lambda it: operations.discard_matching(state=JobState.DEAD_LETTERED),
    "schedules.put": lambda it: schedules.put("hourly", add, timedelta(hours=1), args=[1]),
    "schedules.remove": lambda it: schedules.remove("nightly"),
    "schedules.override": lambda it: schedules.override("nightly", "0 4 * * *"),
    "schedules.take_back": lambda it: schedules.take_back("nightly"),
    "schedules.pause": lambda it: schedules.pause("nightly"),
    "schedules.resume": lambda it: schedules.resume("nightly"),
    "schedules.run_now": lambda it: schedules.run_now("nightly"),
}


@pytest.mark.parametrize("around", [nullcontext, transaction.atomic], ids=["alone", "first in a transaction"])
@pytest.mark.parametrize("name", WRITES)
def test_a_write_waits_for_another_writer(default_sqlite_file, existing_rows, name, around):
    with hold_write_lock(default_sqlite_file) as waited, around():
        WRITES[name](existing_rows)

    assert waited


def test_prune_command_waits_for_another_writer(default_sqlite_file):
    settle_reports(make_report(claimed_job()))

    with hold_write_lock(default_sqlite_file) as waited:
        call_command("backwave_prune", stdout=StringIO())

    assert waited
    assert not Job.objects.exists()


@pytest.mark.parametrize("atomic_requests", [False, True])
@pytest.mark.parametrize("page", ["button", "action", "pause", "schedule"])
def test_admin_post_waits_for_another_writer(
    default_sqlite_file, existing_rows, monkeypatch, page, atomic_requests
):
    """A request reads its session and its user before it comes to write."""
    client = staff_client("root", superuser=True)
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", atomic_requests)
    ticked = {
        "action": "cancel_selected",
        "_selected_action": existing_rows.ready,
        "index": 0,
        "confirmed": "yes",
    }
    address, form = {
        "button": (admin_url("job", "cancel", existing_rows.ready[0]), {}),
        "action": (admin_url("job", "changelist"), ticked),
        "pause": (admin_url("pause", "pause"), {"kind": "queue", "typed": "default"}),
        "schedule": (admin_url("schedule", "pause", quote("stored:nightly")), {}),
    }[page]

    with hold_write_lock(default_sqlite_file) as waited:
        assert client.post(address, form).status_code == 302

    assert waited


def test_reads_take_no_write_lock(default_sqlite_file, existing_rows, monkeypatch):
    client = staff_client("root", superuser=True)
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)

    with hold_write_lock(default_sqlite_file) as waited, django_backwave.atomic():
        existing_rows.waiting.refresh()
        django_backwave.why(existing_rows.dead)
        schedules.why("nightly")
        call_command("backwave_prune", "--dry-run", stdout=StringIO())
        for address in (admin_url("job", "changelist"), admin_url("job", "change", existing_rows.dead)):
            assert client.get(address).status_code == 200

    assert waited == []


def test_write_lock_adds_no_query_inside_a_django_testcase(django_assert_num_queries):
    block = transaction.atomic()
    block._from_testcase = True

    with block, django_assert_num_queries(1):
        enqueue_many(add, [((1,), {}), ((2,), {})])


def test_write_lock_timeout_leaves_no_transaction_open(default_sqlite_file, existing_rows):
    with connection.cursor() as cursor:
        cursor.execute("PRAGMA busy_timeout=0")

    with closing(sqlite3.connect(default_sqlite_file)) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(OperationalError, match="database is locked"):
            operations.cancel(existing_rows.ready)

    assert not connection.in_atomic_block
    assert not connection.connection.in_transaction
