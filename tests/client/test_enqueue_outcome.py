"""Receipts, what an enqueue's errors say, and blocks that know their enqueues."""

from __future__ import annotations

import asyncio
import pickle
import sqlite3
import threading
from contextlib import contextmanager, nullcontext

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import Permission
from django.core.exceptions import SynchronousOnlyOperation
from django.core.management import call_command
from django.db import (
    DataError,
    IntegrityError,
    InterfaceError,
    InternalError,
    OperationalError,
    connection,
    connections,
    transaction,
)
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_enqueued
from django.test.utils import CaptureQueriesContext

import django_backwave
from django_backwave import Disposition, EnqueueOutcomeUnknown, Resolution, enqueue_many
from django_backwave.exceptions import (
    DuplicateKey,
    ForeignTransaction,
    InvalidArguments,
    OperationExpired,
)
from django_backwave.models import Job
from django_backwave.store.database.errors import may_have_been_applied
from django_backwave.store.database.server import are_commits_durable
from django_backwave.store.enqueue import enqueue as door
from django_backwave.testing import run_jobs
from tests.api import handlers
from tests.app.models import Entry
from tests.support.databases import parse_url
from tests.support.postgres_server import CONFIGURATION, PostgresServer

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.repeat_on("postgres")]


def pickled_copy(value):
    """Return what another process would get of it."""
    return pickle.loads(pickle.dumps(value))  # noqa: S301 - our own


def receipt_confirmation(result):
    """Return what a receipt says, whatever disk the tests have."""
    return str(result.receipt.confirmed).removesuffix("_durable")


# Receivers.


@pytest.fixture
def failing_enqueue_receiver():
    """Have a receiver of enqueues that writes what is there already, within the block that it is given."""
    block = [nullcontext]

    def receive(**_):
        with block[0]():
            Entry.objects.create(key="taken", value="again")

    Entry.objects.create(key="taken", value="first")
    task_enqueued.connect(receive)
    yield block
    task_enqueued.disconnect(receive)


def test_enqueue_raises_if_a_receiver_breaks_the_transaction(failing_enqueue_receiver):
    """Django would roll back at the end of the block, and the caller would believe that all is well."""
    with (
        pytest.raises(transaction.TransactionManagementError, match="A receiver of task_enqueued") as caught,
        transaction.atomic(),
    ):
        handlers.send_receipt.enqueue(7)

    assert "Let it write within a transaction.atomic() of its own." in str(caught.value)
    assert caught.value.disposition == "known_not_applied"
    assert not Job.objects.exists()


def test_receiver_failing_in_its_own_atomic_block_keeps_the_job(failing_enqueue_receiver):
    failing_enqueue_receiver[0] = transaction.atomic
    with transaction.atomic():
        handlers.send_receipt.enqueue(7)

    assert Job.objects.count() == 1


def test_receiver_failing_outside_a_transaction_keeps_the_job(failing_enqueue_receiver):
    handlers.send_receipt.enqueue(7)

    assert Job.objects.count() == 1


# Receipts.


def test_enqueue_runs_no_query_after_the_insert():
    """If the connection were lost then, nobody could say that the job is there."""
    with CaptureQueriesContext(connection) as queries:
        handlers.send_receipt.enqueue(7)
    assert queries[-1]["sql"].startswith("INSERT")


def test_a_receipt_costs_no_statement_until_it_is_read():
    with CaptureQueriesContext(connection) as queries:
        result = handlers.send_receipt.enqueue(7)
        assert repr(result.receipt) == "<Receipt committed>"
    assert len(queries) == (1 if connection.features.can_return_columns_from_insert else 2)  # MySQL

    with CaptureQueriesContext(connection) as queries:
        assert result.receipt.confirmed == result.receipt.confirmed
    assert 1 <= len(queries) <= 2


def test_a_coroutine_can_read_a_receipt_too():
    async def ask():
        result = await handlers.send_receipt.aenqueue(7)
        return await result.receipt.aconfirmed(), result.receipt.confirmed

    first, again = async_to_sync(ask)()
    assert first == again != "in_transaction"


@pytest.mark.only_on("sqlite")
@pytest.mark.parametrize(("level", "expected"), [(1, "committed"), (2, "committed_durable")])
def test_sqlite_is_durable_when_it_syncs(level, expected):
    with connection.cursor() as cursor:
        cursor.execute(f"PRAGMA synchronous = {level}")
        try:
            assert handlers.send_receipt.enqueue(7).receipt.confirmed == expected
        finally:
            cursor.execute("PRAGMA synchronous = 1")


@pytest.mark.only_on("sqlite")
def test_sqlite_in_memory_is_not_durable():
    memory = connection.copy("memory")
    memory.settings_dict["NAME"] = ":memory:"
    memory.settings_dict["OPTIONS"] = {"init_command": "PRAGMA synchronous = 2"}
    connections["memory"] = memory
    try:
        assert are_commits_durable("memory") is False
    finally:
        memory.connection.close()  # Django itself keeps one in memory open
        del connections["memory"]


@pytest.mark.only_on("postgres")
def test_postgres_is_durable_when_it_syncs():
    with PostgresServer(CONFIGURATION.replace("fsync = off", "fsync = on")) as server:
        connection = connections["default"].copy("synced")
        connection.settings_dict |= parse_url(server.url("postgres"))
        connections["synced"] = connection
        try:
            assert are_commits_durable("synced") is True
            with connection.cursor() as cursor:
                cursor.execute("SET synchronous_commit = off")
            assert are_commits_durable("synced") is False
        finally:
            connection.close()
            del connections["synced"]
    assert are_commits_durable("default") is False, "the tests' own server does not sync"


@pytest.mark.only_on("mysql")
def test_mysql_is_durable_when_it_flushes():
    with connection.cursor() as cursor:
        cursor.execute("SELECT @@innodb_flush_log_at_trx_commit")
        assert are_commits_durable("default") is (cursor.fetchone()[0] == 1)


def test_get_result_has_no_receipt_and_refresh_keeps_an_existing_one():
    result = handlers.send_receipt.enqueue(7)
    assert handlers.send_receipt.get_result(result.id).receipt is None
    result.refresh()
    assert (receipt_confirmation(result), result.created) == ("committed", True)


@pytest.mark.parametrize("options", [{}, {"key": "k"}, {"tags": ["vip"]}])
def test_enqueue_enqueue_many_and_prepared_enqueue_return_a_committed_receipt(options):
    task = handlers.send_receipt.using(**options)
    results = [task.enqueue(7), *enqueue_many(task, [((8,), {})]), task.prepare(9).enqueue()]
    assert [receipt_confirmation(result) for result in results] == ["committed"] * 3


def test_receipt_confirms_the_commit_lazily_after_transaction_atomic():
    with transaction.atomic():
        result = handlers.send_receipt.enqueue(7)
        assert repr(result.receipt) == "<Receipt pending>"
    assert receipt_confirmation(result) == "committed"


def test_receipt_is_in_transaction_when_autocommit_is_off():
    transaction.set_autocommit(False)
    try:
        assert handlers.send_receipt.enqueue(7).receipt.confirmed == "in_transaction"
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)


@pytest.mark.django_db(transaction=False)
def test_receipt_ignores_the_test_case_transaction():
    assert receipt_confirmation(handlers.send_receipt.enqueue(7)) == "committed"
    with django_backwave.atomic():
        result = handlers.send_receipt.enqueue(7)
        assert receipt_confirmation(result) == "in_transaction"
    assert receipt_confirmation(result) == "committed"


def test_a_receipt_can_be_pickled():
    done = handlers.send_receipt.enqueue(7)
    with django_backwave.atomic():
        pending = handlers.send_receipt.enqueue(7)
        copy = pickled_copy(pending)
    assert receipt_confirmation(pickled_copy(done)) == "committed"
    assert (copy.receipt.confirmed, receipt_confirmation(pending)) == ("in_transaction", "committed")


# Blocks.


def test_backwave_atomic_confirms_receipts_on_commit():
    with django_backwave.atomic():
        first = handlers.send_receipt.enqueue(7)
        [second] = enqueue_many(handlers.send_receipt, [((8,), {})])
        with transaction.atomic(), django_backwave.atomic(savepoint=False):
            third = handlers.send_receipt.prepare(9).enqueue()
        assert {receipt_confirmation(one) for one in (first, second, third)} == {"in_transaction"}
    assert {receipt_confirmation(one) for one in (first, second, third)} == {"committed"}
    assert Job.objects.count() == 3


@pytest.mark.parametrize("block", [transaction.atomic, django_backwave.atomic], ids=["django's", "ours"])
def test_receipts_from_a_rolled_back_nested_block_are_not_confirmed(block):
    with django_backwave.atomic():
        kept = handlers.send_receipt.enqueue(7)
        with pytest.raises(LookupError), block():
            lost = handlers.send_receipt.enqueue(8)
            with block():
                with_it = handlers.send_receipt.enqueue(8)
            raise LookupError
        also_kept = handlers.send_receipt.enqueue(9)
    assert [receipt_confirmation(one) for one in (kept, also_kept)] == ["committed"] * 2
    assert [receipt_confirmation(one) for one in (lost, with_it)] == ["in_transaction"] * 2


def test_receipts_undone_by_savepoint_rollback_are_not_confirmed():
    with django_backwave.atomic():
        first = handlers.send_receipt.enqueue(1)
        savepoint = transaction.savepoint_create()
        second = handlers.send_receipt.enqueue(2)
        transaction.savepoint_rollback(savepoint)
        third = handlers.send_receipt.enqueue(3)
    assert [receipt_confirmation(each) for each in (first, second, third)] == [
        "committed",
        "in_transaction",
        "committed",
    ]


@pytest.mark.only_on("postgres")
def test_backwave_atomic_accepts_psycopg_composed_sql():
    from psycopg import sql

    with django_backwave.atomic(), connection.cursor() as cursor:
        cursor.execute(sql.SQL("SELECT {}").format(sql.Literal(7)))
        assert cursor.fetchone() == (7,)


def test_backwave_atomic_does_not_confirm_receipts_on_rollback():
    with pytest.raises(LookupError), django_backwave.atomic():
        first = handlers.send_receipt.enqueue(7)
        raise LookupError
    with django_backwave.atomic():
        second = handlers.send_receipt.enqueue(7)
        transaction.set_rollback(True)
    assert [receipt_confirmation(one) for one in (first, second)] == ["in_transaction"] * 2
    assert Job.objects.count() == 0


def test_backwave_atomic_inside_transaction_atomic_is_a_savepoint():
    with transaction.atomic():
        with django_backwave.atomic():
            result = handlers.send_receipt.enqueue(7)
        with pytest.raises(RuntimeError, match="durable"):
            django_backwave.atomic(durable=True).__enter__()
        assert receipt_confirmation(result) == "in_transaction"


def test_backwave_atomic_leaves_no_state_or_execute_wrapper_behind():
    connection.ensure_connection()
    wrappers = list(connection.execute_wrappers)  # handlers that earlier tests have run leave idle ones
    with django_backwave.atomic():
        handlers.send_receipt.enqueue(7)
    with transaction.atomic():
        result = handlers.send_receipt.enqueue(7)
        assert receipt_confirmation(result) == "in_transaction"
    assert connection.execute_wrappers == wrappers


@django_backwave.atomic
def recursive(depth):
    return [handlers.send_receipt.enqueue(depth), *(recursive(depth - 1) if depth else [])]


@django_backwave.atomic(durable=True)
def durably():
    return handlers.send_receipt.enqueue(7)


def test_backwave_atomic_works_as_a_decorator():
    assert [receipt_confirmation(result) for result in recursive(2)] == ["committed"] * 3
    assert receipt_confirmation(durably()) == "committed"
    with pytest.raises(RuntimeError, match="durable"), django_backwave.atomic():
        durably()


@pytest.mark.only_on("postgres", "mysql")
def test_backwave_atomic_does_not_confirm_receipts_of_other_threads():
    inside, done = threading.Event(), threading.Event()
    results = []

    def other():
        try:
            with transaction.atomic():
                assert inside.wait(60)
                results.append(handlers.send_receipt.enqueue(7))
                transaction.set_rollback(True)
        finally:
            done.set()
            connections.close_all()

    thread = threading.Thread(target=other)
    thread.start()
    with django_backwave.atomic():
        own = handlers.send_receipt.enqueue(8)
        inside.set()
        assert done.wait(60)
    thread.join(60)
    assert (receipt_confirmation(own), receipt_confirmation(results[0])) == ("committed", "in_transaction")


def test_receipt_is_committed_even_if_an_on_commit_callback_fails():
    def fail():
        raise OperationalError("the mail server has gone away")

    with pytest.raises(OperationalError) as caught, django_backwave.atomic():
        transaction.on_commit(fail)
        result = handlers.send_receipt.enqueue(7)
    assert receipt_confirmation(result) == "committed"
    assert not hasattr(caught.value, "disposition")

    # It leaves nothing behind that a lost commit could be taken for.
    with disconnect_on_commit(landed=False), pytest.raises(EnqueueOutcomeUnknown), django_backwave.atomic():
        lost = handlers.send_receipt.enqueue(8)
    assert receipt_confirmation(lost) == "in_transaction"


def test_receipt_is_committed_if_on_commit_callback_fails_after_its_own_transaction():
    def fail():
        with transaction.atomic():
            Entry.objects.create(key="after", value="the commit")
        raise ValueError("the mail server has gone away")

    with pytest.raises(ValueError, match="gone away") as caught, django_backwave.atomic():
        transaction.on_commit(fail)
        result = handlers.send_receipt.enqueue(7)
    assert receipt_confirmation(result) == "committed"
    assert not hasattr(caught.value, "disposition")


@pytest.mark.only_on("sqlite", "postgres")
def test_a_commit_that_a_constraint_refuses_is_known_not_to_be_applied():
    with pytest.raises(IntegrityError) as caught, django_backwave.atomic():
        handlers.send_receipt.enqueue(7)
        Permission.objects.create(codename="none", name="none", content_type_id=2**30)
    assert caught.value.disposition == "known_not_applied"
    assert Job.objects.count() == 0


# Connections that are lost, on every database; `test_lost_connections.py` cuts real ones.


@contextmanager
def disconnect_on_commit(*, landed):
    """Let the next COMMIT be sent and its answer be lost, or the COMMIT itself."""
    commit = connection._commit

    def lose():
        del connection._commit
        commit() if landed else connection._rollback()
        raise OperationalError("the connection is gone")

    connection._commit = lose
    yield


@contextmanager
def disconnect_on_insert(error=None, *, landed=True):
    """Let each INSERT of a job be carried out, or not, and its answer be lost."""

    def lose(execute, sql, *rest):
        if "INSERT" not in sql:
            return execute(sql, *rest)
        if landed:
            execute(sql, *rest)
        raise error or OperationalError("the connection is gone")

    with connection.execute_wrapper(lose):
        yield


@pytest.mark.parametrize("landed", [True, False])
def test_connection_lost_during_insert_raises_a_replayable_enqueue_outcome_unknown(landed):
    with disconnect_on_insert(landed=landed), pytest.raises(EnqueueOutcomeUnknown) as caught:
        handlers.send_receipt.enqueue(7)
    error = pickled_copy(caught.value)

    assert error.disposition is Disposition.UNKNOWN
    assert str(error).startswith("The connection to 'default' was lost while 1 job was being enqueued, ")
    assert isinstance(caught.value.__cause__, OperationalError)
    [prepared] = error.prepared
    assert prepared.enqueue().created
    assert Job.objects.count() == 1


@pytest.mark.parametrize("landed", [True, False])
def test_lost_commit_of_enqueue_many_can_be_resolved_for_each_job(landed):
    with (
        disconnect_on_commit(landed=landed),
        pytest.raises(EnqueueOutcomeUnknown, match="3 jobs were") as caught,
    ):
        enqueue_many(handlers.send_receipt, [((number,), {}) for number in range(3)])

    expected = Resolution.APPLIED if landed else Resolution.NOT_APPLIED
    assert [each.resolve() for each in caught.value.prepared] == [expected] * 3


@pytest.mark.parametrize("landed", [True, False])
def test_lost_commit_of_backwave_atomic_returns_replayable_enqueues(landed):
    with (
        disconnect_on_commit(landed=landed),
        pytest.raises(EnqueueOutcomeUnknown) as caught,
        django_backwave.atomic(),
    ):
        Entry.objects.create(key="order", value="7")
        results = [handlers.send_receipt.enqueue(7), handlers.send_receipt.prepare(8).enqueue()]

    assert [each.id for each in caught.value.prepared] == [result.id for result in results]
    assert "enqueue()" not in str(caught.value)
    for each in caught.value.prepared:
        assert type(each).loads(each.dumps()).enqueue().created
    assert (Job.objects.count(), Entry.objects.count()) == (2, landed)


def test_replay_deadline_of_a_lost_enqueue_ends_before_keep_done(settings):
    """A connection that is lost cannot be asked for the time."""
    settings.BACKWAVE = {"KEEP_DONE": 60}
    with disconnect_on_insert(), pytest.raises(EnqueueOutcomeUnknown) as caught:
        handlers.send_receipt.enqueue(7)
    [prepared] = caught.value.prepared
    made = prepared.deadline - Job.objects.get().enqueued_at
    assert 50 < made.total_seconds() < 60, "after that its job may be pruned, and prove nothing"


def enqueue_with_unknown_outcome(*, landed):
    with disconnect_on_insert(landed=landed), pytest.raises(EnqueueOutcomeUnknown) as caught:
        handlers.send_receipt.enqueue(7)
    return caught.value.prepared[0]


def test_lost_enqueue_pruned_early_resolves_as_unknown_and_cannot_be_replayed():
    pruned = enqueue_with_unknown_outcome(landed=True)
    run_jobs()
    waiting = enqueue_with_unknown_outcome(landed=True)
    call_command("backwave_prune", "--done-days", "0")

    with pytest.raises(OperationExpired, match="backwave_prune has deleted"):
        pruned.enqueue()
    assert (pruned.resolve(), waiting.resolve()) == (Resolution.UNKNOWN, Resolution.APPLIED)
    assert waiting.enqueue().id == str(Job.objects.get().pk)


def test_lost_enqueue_resolves_as_not_applied_after_an_unrelated_prune():
    handlers.send_receipt.using(queue_name="other").enqueue(8)
    prepared = enqueue_with_unknown_outcome(landed=False)
    call_command("backwave_prune", "--done-days", "0.5")
    call_command("backwave_prune", "--done-days", "0", "--queue", "other")

    assert prepared.resolve() is Resolution.NOT_APPLIED


def test_database_error_after_the_write_raises_enqueue_outcome_unknown(monkeypatch):
    def broken(*_, **__):
        raise OperationalError("the connection is gone")

    handlers.send_receipt.using(key="k").enqueue(7)
    monkeypatch.setattr("django_backwave.store.reads.lookups.find_records", broken)
    with pytest.raises(EnqueueOutcomeUnknown):
        handlers.send_receipt.using(key="k", on_conflict="replace").enqueue(8)


# What errors say.


def error_disposition(call):
    """Return the disposition of the error that a call raises."""
    try:
        call()
    except BaseException as error:
        return error.disposition
    raise AssertionError("it raised nothing")


def test_invalid_arguments_and_duplicate_key_are_known_not_applied():
    handlers.send_receipt.using(key="k").enqueue(7)
    refusals = {
        InvalidArguments: lambda: handlers.send_receipt.enqueue(),
        DuplicateKey: lambda: handlers.send_receipt.using(key="k", on_conflict="reject").enqueue(7),
    }
    for kind, call in refusals.items():
        with pytest.raises(kind):
            call()
        assert error_disposition(call) == "known_not_applied"


@pytest.mark.django_db(databases=["default", "other"], transaction=True)
def test_a_foreign_transaction_is_known_not_to_be_applied():
    with transaction.atomic(using="other"):
        with pytest.raises(ForeignTransaction) as caught:
            handlers.send_receipt.enqueue(7)
        assert caught.value.disposition == "known_not_applied"
        assert error_disposition(handlers.send_receipt.prepare(7).enqueue) == "known_not_applied"


def test_invalid_task_error_is_known_not_applied(settings):
    settings.TASKS = {"mine": {"BACKEND": "django_backwave.BackWaveBackend", "QUEUES": []}}
    task = handlers.send_receipt.using(backend="mine", queue_name="other")
    settings.TASKS = {"mine": {"BACKEND": "django_backwave.BackWaveBackend", "QUEUES": ["mail"]}}
    with pytest.raises(InvalidTask):
        task.enqueue(7)
    assert error_disposition(lambda: task.enqueue(7)) == "known_not_applied"
    assert error_disposition(lambda: enqueue_many(task, [((7,), {})])) == "known_not_applied"


class Frozen(Exception):
    """One that takes no attributes."""

    def __setattr__(self, name, value):
        if name == "disposition":
            raise AttributeError(name)
        super().__setattr__(name, value)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (DataError("too long"), "known_not_applied"),
        (IntegrityError("twice"), "known_not_applied"),
        (ValueError("NUL"), "known_not_applied"),
        (SynchronousOnlyOperation("in a coroutine"), "known_not_applied"),
        (KeyboardInterrupt(), "unknown"),
        (TimeoutError("from a signal"), "unknown"),
    ],
)
def test_disposition_of_an_insert_error_depends_on_its_type(error, expected):
    with disconnect_on_insert(error, landed=False):
        assert error_disposition(lambda: handlers.send_receipt.enqueue(7)) == expected


def test_exception_that_rejects_the_disposition_attribute_propagates_unchanged():
    with disconnect_on_insert(Frozen("x")), pytest.raises(Frozen):
        handlers.send_receipt.enqueue(7)


def test_connection_lost_inside_a_transaction_is_known_not_applied():
    with pytest.raises(OperationalError) as caught, transaction.atomic(), disconnect_on_insert():
        handlers.send_receipt.enqueue(7)
    assert caught.value.disposition == "known_not_applied"


def test_before_its_commit_a_batch_is_known_not_to_be_applied():
    with disconnect_on_insert():
        assert (
            error_disposition(lambda: enqueue_many(handlers.send_receipt, [((7,), {})]))
            == "known_not_applied"
        )
        assert (
            error_disposition(lambda: handlers.send_receipt.using(key="k").enqueue(7)) == "known_not_applied"
        )
    assert Job.objects.count() == 0


def test_keyboard_interrupt_after_the_insert_has_unknown_disposition():
    def interrupt(**_):
        raise KeyboardInterrupt

    task_enqueued.connect(interrupt)
    try:
        assert error_disposition(lambda: handlers.send_receipt.enqueue(7)) == "unknown"
    finally:
        task_enqueued.disconnect(interrupt)
    assert Job.objects.count() == 1


def test_aenqueue_cancelled_during_the_insert_has_unknown_disposition(monkeypatch):
    begun, go = threading.Event(), threading.Event()
    insert_one = door.insert_one

    def slowly(*args, **kwargs):
        begun.set()
        assert go.wait(60)
        return insert_one(*args, **kwargs)

    monkeypatch.setattr(door, "insert_one", slowly)

    async def cancelled():
        task = asyncio.ensure_future(handlers.send_receipt.aenqueue(7))
        while not begun.is_set():
            await asyncio.sleep(0)
        task.cancel()
        go.set()
        with pytest.raises(asyncio.CancelledError) as caught:
            await task
        return caught.value.disposition

    assert async_to_sync(cancelled)() == "unknown"


def test_expired_errors_pickle():
    error = OperationExpired("late", Disposition.UNKNOWN)
    copy = pickled_copy(error)
    assert (str(copy), copy.disposition) == ("late", "unknown")


class Cause(Exception):
    """A driver's error."""

    def __init__(self, **codes):
        vars(self).update(codes)


@pytest.mark.parametrize(
    ("error", "codes", "expected"),
    [
        (OperationalError("server closed the connection unexpectedly"), {"sqlstate": None}, True),
        (OperationalError("terminating connection"), {"sqlstate": "57P01"}, True),
        (OperationalError("the same of psycopg2"), {"pgcode": "57P01"}, True),
        (OperationalError("connection failure"), {"sqlstate": "08006"}, True),
        (OperationalError("completion unknown"), {"sqlstate": "40003"}, True),
        (InternalError("PANIC"), {"sqlstate": "XX000"}, True),
        (InternalError("received 2 results from command 'COMMIT'"), {}, True),
        (OperationalError("canceling statement"), {"sqlstate": "57014"}, False),
        (OperationalError("could not serialize"), {"sqlstate": "40001"}, False),
        (OperationalError("lock timeout"), {"sqlstate": "55P03"}, False),
        (IntegrityError("deferred"), {"sqlstate": "23503"}, False),
        (OperationalError(2006, "server has gone away"), {}, True),
        (OperationalError(2013, "lost connection during query"), {}, True),
        (InterfaceError(0, ""), {}, True),
        (OperationalError(1053, "server shutdown in progress"), {}, True),
        (OperationalError(1205, "lock wait timeout"), {}, False),
        (OperationalError(1213, "deadlock"), {}, False),
        (OperationalError("database is locked"), {"sqlite_errorcode": sqlite3.SQLITE_BUSY}, False),
        (OperationalError("database is full"), {"sqlite_errorcode": sqlite3.SQLITE_FULL}, False),
        (OperationalError("disk I/O error"), {"sqlite_errorcode": sqlite3.SQLITE_IOERR_FSYNC}, True),
        (InterfaceError("connection already closed"), {}, True),
    ],
)
def test_may_have_been_applied_classifies_driver_errors(error, codes, expected):
    error.__cause__ = Cause(**codes)
    assert may_have_been_applied(error) is expected
