"""Atomic completion (G7): the handler's writes and its fenced success are both there, or neither is."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from datetime import UTC, datetime

import pytest
from django.contrib.auth.models import Permission
from django.db import (
    DatabaseError,
    IntegrityError,
    ProgrammingError,
    connection,
    connections,
    transaction,
)

from django_backwave.core.outcome import InDoubt, Succeeded
from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.states import JobState
from django_backwave.exceptions import NotAtomic
from django_backwave.models import Attempt, Job, Lease
from django_backwave.store.database import clock
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.operate.actions import cancel, requeue
from django_backwave.store.postgres import plan_cache
from django_backwave.store.running.heartbeat import renew
from django_backwave.store.settle import atomic
from django_backwave.store.settle.atomic import (
    MAX_PAUSE_SECONDS,
    CompletionState,
    DatabaseBusy,
    LeaseGone,
    atomic_job_transaction,
)
from tests.app.models import Entry
from tests.store.races import (
    WAIT_TIMEOUT,
    needs_row_locks,
    rows_locked,
    run_behind_transaction,
    run_concurrently,
)
from tests.support.factories import (
    ERROR,
    LEASE,
    NOW,
    OTHER_WORKER,
    WORKER,
    attempt_outcomes,
    attempts_of,
    claim,
    claim_again,
    claimed_job,
    job_row,
    make_report,
    now_plus,
    second_connection,
    settle_reports,
    snapshot_tables,
)

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("each_engine")]


def run_atomic_job(job, during=bool, *, gate=None, now=NOW, worker=WORKER, output='"done"'):
    """Run an atomic job that writes an entry, and return its gate."""
    gate = gate or CompletionState()
    with atomic_job_transaction(
        gate,
        job,
        worker=worker,
        report=lambda: make_report(job, Succeeded(output)),
        using="default",
        now=now,
    ):
        Entry.objects.create(key=str(job.job_id), value="written")
        during()
    return gate


def assert_fails_and_rolls_back(job, error, during=bool, **options):
    """Run an atomic job that must end in this error, and see that it has left nothing."""
    gate = CompletionState()
    with pytest.raises(error) as caught:
        run_atomic_job(job, during, gate=gate, **options)
    assert not gate.written
    assert not connection.in_atomic_block
    assert list(Entry.objects.all()) == []
    assert JobState.SUCCEEDED.value != job_row(job).state
    return caught.value


def test_handler_writes_and_success_commit_together():
    job = claimed_job()

    gate = run_atomic_job(job)

    assert gate.written
    assert Entry.objects.count() == 1
    done = job_row(job)
    assert (done.job_state, done.output, done.worker, done.failures) == (JobState.SUCCEEDED, "done", "", 0)
    assert done.lease_expires_at is None
    assert (done.started_at, done.finished_at) == (now_plus(1), NOW)
    [attempt] = attempts_of(job)
    assert (attempt.number, attempt.outcome, attempt.worker) == (1, "succeeded", WORKER)


def execute_sql(text):
    with connection.cursor() as cursor:
        cursor.execute(text)
        return cursor.fetchall() if cursor.description else None


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("each_engine", ["own_engine"], indirect=True)
class TestOnPostgres:
    @pytest.fixture(autouse=True)
    def _new_session(self):
        connection.close()
        yield
        connection.close()

    def test_atomic_job_uses_read_committed_and_a_prepared_completion(self, django_assert_num_queries):
        run_atomic_job(claimed_job())
        execute_sql("SET default_transaction_isolation = 'serializable'")
        job, levels = claimed_job(), []

        with django_assert_num_queries(5) as sent:  # with BEGIN, COMMIT and the handler's two
            run_atomic_job(job, lambda: levels.extend(execute_sql("SHOW transaction_isolation")))

        assert levels == [("read committed",)]
        assert "EXECUTE backwave_complete" in sent.captured_queries[3]["sql"]

    def test_completion_succeeds_if_its_prepared_statement_was_deallocated(self):
        run_atomic_job(claimed_job())

        for job in (claimed_job(), claimed_job()):
            run_atomic_job(job, lambda: execute_sql("DEALLOCATE ALL"))
            assert attempt_outcomes(job) == [(1, "succeeded")]
        assert Entry.objects.count() == 3

    def test_completion_succeeds_if_its_statement_was_already_prepared(self):
        """A pooler hands out a session in which another client has prepared it."""
        run_atomic_job(claimed_job())
        del plan_cache._prepared_names[connection.connection]

        run_atomic_job(job := claimed_job())

        assert (attempt_outcomes(job), Entry.objects.count()) == ([(1, "succeeded")], 2)

    def test_a_dead_connection_is_found_before_the_handler_runs(self):
        job, [(pid,)], ran = claimed_job(), execute_sql("SELECT pg_backend_pid()"), []
        with second_connection() as alias, connections[alias].cursor() as cursor:
            cursor.execute("SELECT pg_terminate_backend(%s, 60000)", [pid])

        with pytest.raises(DatabaseBusy):
            run_atomic_job(job, lambda: ran.append(1))

        assert not ran


def test_handler_exception_rolls_back_everything():
    job = claimed_job()
    before = snapshot_tables()

    def fail():
        raise KeyError("no stock")

    assert_fails_and_rolls_back(job, KeyError, fail)

    assert snapshot_tables() == before


@pytest.mark.parametrize(
    "changes",
    [{"now": now_plus(LEASE)}, {"worker": OTHER_WORKER}],
    ids=["lease over", "another worker"],
)
def test_expired_or_other_workers_lease_raises_lease_gone(changes):
    """G4: and at SQLite's begin, where nobody can write in between."""
    job = claimed_job()
    before = snapshot_tables()

    assert_fails_and_rolls_back(job, LeaseGone, **changes)

    assert snapshot_tables() == before


@pytest.mark.only_on("postgres", "mysql")
def test_lease_expiring_during_the_transaction_raises_lease_gone():
    """G4: PostgreSQL's ``now()`` would still show the time of BEGIN."""
    job = claimed_job()

    def ends():
        with second_connection() as other:
            Job.objects.using(other).update(lease_expires_at=clock.current_time(other))

    assert_fails_and_rolls_back(job, LeaseGone, ends, now=None)


def test_an_older_attempt_writes_nothing():
    job = claimed_job()
    expire(jitter=lambda: 0.0, using="default", now=now_plus(LEASE))
    newer = claim_again(job, worker=WORKER, now=now_plus(LEASE))
    before = snapshot_tables()

    assert_fails_and_rolls_back(job, LeaseGone, now=now_plus(LEASE))

    assert snapshot_tables() == before
    assert newer.attempt == 2


# What others do between the begin and the completion. SQLite lets nobody.


def _expire_lease(job, other):
    assert expire(jitter=lambda: 0.0, using=other, now=now_plus(LEASE))


def _reclaim_by_other_worker(job, other):
    _expire_lease(job, other)
    assert claim(job.queue, 1, worker=OTHER_WORKER, lease=LEASE, using=other, now=now_plus(LEASE))


def _reclaim_by_same_worker(job, other):
    _expire_lease(job, other)
    [newer] = claim(job.queue, 1, worker=WORKER, lease=LEASE, using=other, now=now_plus(LEASE))
    assert newer.attempt == job.attempt + 1


def _expire_and_requeue(job, other):
    _expire_lease(job, other)
    requeue([job.job_id], using=other, now=now_plus(LEASE))
    assert job_row(job, other).job_state is JobState.READY


RACES = {
    "swept": (_expire_lease, {}),
    "swept and claimed by another": (_reclaim_by_other_worker, {}),
    "swept and claimed by the same worker": (_reclaim_by_same_worker, {}),
    "dead-lettered": (_expire_lease, {"max_attempts": 1}),
    "dead-lettered and requeued": (_expire_and_requeue, {"max_attempts": 1}),
}


@pytest.mark.parametrize("race", RACES)
def test_losing_the_lease_during_the_handler_rolls_back_its_writes(race):
    needs_row_locks()
    happens, options = RACES[race]
    job = claimed_job(**options)

    with second_connection() as other:

        def during():
            happens(job, other)
            nonlocal theirs
            theirs = job_row(job, other), attempt_outcomes(job)

        theirs = None
        assert_fails_and_rolls_back(job, LeaseGone, during)

    assert theirs is not None
    assert job_row(job).__dict__ | {"_state": 0} == theirs[0].__dict__ | {"_state": 0}
    assert attempt_outcomes(job) == [(1, "abandoned")]


def test_a_cancel_that_nobody_noticed_does_not_stop_the_success():
    """G8."""
    needs_row_locks()
    job = claimed_job()

    with second_connection() as other:
        run_atomic_job(job, lambda: cancel([job.job_id], using=other, now=NOW))

    assert job_row(job).job_state is JobState.SUCCEEDED
    assert job_row(job).cancel_requested_at is not None
    assert Entry.objects.count() == 1


def test_heartbeat_during_the_transaction_does_not_prevent_success():
    needs_row_locks()
    job = claimed_job()

    with second_connection() as other:
        beat = {job.key: None}
        run_atomic_job(job, lambda: renew(beat, worker=WORKER, lease=LEASE, using=other, now=now_plus(30)))

    assert job_row(job).job_state is JobState.SUCCEEDED


def test_the_completion_waits_for_the_sweep_and_is_refused():
    """The guard is asked again after the wait, by the row as it was committed."""
    needs_row_locks()
    job = claimed_job()

    def sweep(other):
        _expire_lease(job, other)

    def finish():
        with pytest.raises(LeaseGone):
            run_atomic_job(job)

    run_behind_transaction(sweep, finish)

    assert list(Entry.objects.all()) == []
    assert attempt_outcomes(job) == [(1, "abandoned")]


def test_completion_waits_for_an_uncommitted_cancel_and_succeeds():
    needs_row_locks()
    job = claimed_job()

    def lock(other):
        cancel([job.job_id], using=other, now=NOW)

    run_behind_transaction(lock, lambda: run_atomic_job(job))

    assert job_row(job).job_state is JobState.SUCCEEDED


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.parametrize("each_engine", ["own_engine"], indirect=True)  # each engine has its own timeout
def test_lock_timeout_at_completion_raises_database_busy(monkeypatch):
    monkeypatch.setattr("django_backwave.store.postgres.complete.LOCK_WAIT_MILLISECONDS", 200)
    if connection.vendor == "mysql":
        with connection.cursor() as cursor:
            cursor.execute("SET SESSION innodb_lock_wait_timeout = 1")
    job = claimed_job()

    with rows_locked(job):
        assert_fails_and_rolls_back(job, DatabaseBusy)

    run_atomic_job(job)
    connection.close()


@pytest.mark.only_on("postgres")
def test_deadlock_at_completion_raises_database_busy():
    """An operator's request changes the job and the handler's rows, in the other order."""
    job = claimed_job()
    mine = Entry.objects.create(key="mine", value="new")
    waits = threading.Event()

    def handler():
        Entry.objects.filter(pk=mine.pk).update(value="handler")
        with connection.cursor() as cursor:
            cursor.execute("SET LOCAL deadlock_timeout = '500ms'")  # who notices it is its victim
        waits.set()
        behind_job.wait(WAIT_TIMEOUT)

    behind_job = threading.Event()

    def request():
        with transaction.atomic():
            with connection.cursor() as cursor:
                cursor.execute("SET LOCAL deadlock_timeout = '60s'")
            waits.wait(WAIT_TIMEOUT)
            Job.objects.select_for_update().get(pk=job.job_id)
            behind_job.set()
            Entry.objects.filter(pk=mine.pk).update(value="request")

    def attempt():
        with pytest.raises(DatabaseBusy):
            run_atomic_job(job, handler)

    run_concurrently(attempt, request)

    mine.refresh_from_db()
    assert (mine.value, Entry.objects.count()) == ("request", 1)
    assert job_row(job).job_state is JobState.RUNNING


def test_other_locked_jobs_do_not_block_completion(monkeypatch):
    """Also on MySQL, which might walk an index over all running jobs and lock them."""
    others = [claimed_job() for _ in range(3)]
    job = claimed_job()
    monkeypatch.setattr("django_backwave.store.postgres.complete.LOCK_WAIT_MILLISECONDS", 200)

    with rows_locked(*others):
        run_atomic_job(job)

    assert job_row(job).job_state is JobState.SUCCEEDED


# Beginning.


@pytest.mark.only_on("sqlite")
def test_sqlite_write_lock_timeout_raises_database_busy(monkeypatch):
    """SQLite has one write lock, and it is not the handler's fault that somebody else holds it."""
    job = claimed_job()
    connection.close()
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "timeout", 0.2)
    with second_connection() as other, transaction.atomic(using=other):
        assert_fails_and_rolls_back(job, DatabaseBusy)
    connection.close()

    run_atomic_job(job)


@pytest.mark.only_on("sqlite")
def test_sqlite_write_lock_is_held_even_without_transaction_mode(monkeypatch):
    job = claimed_job()
    connection.close()
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "transaction_mode", None)
    with second_connection() as other:
        connections[other].settings_dict["OPTIONS"]["timeout"] = 0.1

        def during():
            with pytest.raises(DatabaseError, match="locked"):
                cancel([job.job_id], using=other, now=NOW)

        run_atomic_job(job, during)
    assert connection.transaction_mode is None
    connection.close()


@pytest.mark.only_on("sqlite")
def test_an_atomic_step_does_not_begin_under_another_workers_lease():
    step = atomic.atomic_step_transaction(
        claimed_job(now=None), lambda *_: True, worker=OTHER_WORKER, using="default", waits=bool
    )

    with pytest.raises(LeaseGone), step:
        pytest.fail("The step has begun.")


@pytest.mark.only_on("sqlite")
def test_sqlite_atomic_job_succeeds_if_its_lease_expires_mid_transaction():
    """On SQLite nobody else could write meanwhile, not even the job's own heartbeat."""
    job = claimed_job(now=None)

    def outlast_the_lease():
        time.sleep(0.01)  # SQLite's clock counts milliseconds
        Lease.objects.filter(pk=job.job_id).update(lease_expires_at=datetime.now(UTC))
        time.sleep(0.01)

    run_atomic_job(job, outlast_the_lease, now=None)

    assert job_row(job).job_state is JobState.SUCCEEDED


@pytest.mark.only_on("sqlite")
@pytest.mark.parametrize(
    ("took", "later", "pause"),
    [
        (0.01, 0.0, 0.01),
        (9.0, 0.0, MAX_PAUSE_SECONDS),
        (9.0, 0.05, MAX_PAUSE_SECONDS - 0.05),
        (0.0, -90.0, MAX_PAUSE_SECONDS),
    ],
)
def test_sqlite_pauses_between_atomic_jobs_for_other_writers(monkeypatch, took, later, pause):
    """Who waits for the lock elsewhere looks only now and then, and would find it taken each time."""
    now, slept = [100.0], []
    monkeypatch.setattr(atomic.clock, "monotonic", lambda: now[0])
    monkeypatch.setattr(atomic.time, "sleep", slept.append)

    def run(seconds):
        now[0] += seconds

    run_atomic_job(claimed_job(), lambda: run(took))
    run(later)
    run_atomic_job(claimed_job())

    assert slept[-1] == pytest.approx(pause)


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_completion_succeeds_despite_a_stricter_session_isolation_level(level):
    """Otherwise the job's own heartbeat would make its completion fail."""
    job = claimed_job()
    strict = {
        "postgresql": f"SET default_transaction_isolation = '{level.lower()}'",
        "mysql": f"SET SESSION TRANSACTION ISOLATION LEVEL {level}",
    }
    with connection.cursor() as cursor:
        cursor.execute(strict[connection.vendor])

    with second_connection() as other:

        def during():
            Entry.objects.count()
            renew({job.key: None}, worker=WORKER, lease=LEASE, using=other, now=now_plus(30))

        run_atomic_job(job, during)
    connection.close()

    assert job_row(job).job_state is JobState.SUCCEEDED


def test_autocommit_off_raises_not_atomic():
    job = claimed_job()
    connection.ensure_connection()
    transaction.set_autocommit(False)
    try:
        assert_fails_and_rolls_back(job, NotAtomic)
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)


def test_atomic_job_inside_another_transaction_raises():
    job = claimed_job()
    with pytest.raises(RuntimeError, match="durable"), transaction.atomic():
        run_atomic_job(job)

    assert job_row(job).job_state is JobState.RUNNING


# What a handler may do to its transaction.


def _catch_error_without_savepoint():
    with suppress(IntegrityError):
        Entry.objects.create(key="twice", value="")
        Entry.objects.create(key="twice", value="")


def _enter_durable_block():
    with transaction.atomic(durable=True):
        pass


def _commit_transaction():
    transaction.commit()


def _query_after_closing():
    connection.close()
    Entry.objects.count()


MISUSES = {
    "set_rollback": (lambda: transaction.set_rollback(True), NotAtomic, "marked to be rolled back"),
    "an error caught within": (_catch_error_without_savepoint, NotAtomic, "marked to be rolled back"),
    "a closed connection": (lambda: connection.close(), NotAtomic, "closed the connection"),
    "a query after a close": (_query_after_closing, NotAtomic, "closed the connection"),
    "a block left open": (lambda: transaction.atomic().__enter__(), NotAtomic, "atomic() block open"),
    "a durable block": (_enter_durable_block, RuntimeError, "durable"),
    "a commit": (_commit_transaction, transaction.TransactionManagementError, "forbidden"),
    "SQL that is wrong": (lambda: connection.cursor().execute("SELEC"), DatabaseError, ""),
}


@pytest.mark.parametrize("misuse", MISUSES)
def test_handler_that_breaks_the_transaction_fails_with_a_clear_error(misuse):
    does, error, words = MISUSES[misuse]
    job = claimed_job()
    before = snapshot_tables()

    def run():
        assert words in str(assert_fails_and_rolls_back(job, error, does))

    run_concurrently(run)  # in a thread, and so with connections, of its own

    assert snapshot_tables() == before
    run_atomic_job(job)


def test_handler_that_replaces_the_connection_raises_not_atomic():
    job = claimed_job()

    def exchange():
        connections["default"].connection.close()
        del connections["default"]

    def run():
        with pytest.raises(NotAtomic, match="closed the connection"):
            run_atomic_job(job, exchange)

    run_concurrently(run)  # in a thread, and so with connections, of its own

    assert job_row(job).job_state is JobState.RUNNING
    assert Entry.objects.count() == 0


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_handler_can_use_nested_atomic_blocks():
    job = claimed_job()

    def during():
        with transaction.atomic():
            Entry.objects.create(key="kept", value="")
        with suppress(ValueError), transaction.atomic():
            Entry.objects.create(key="taken back", value="")
            raise ValueError
        with suppress(IntegrityError), transaction.atomic():
            Entry.objects.create(key="kept", value="")
        with transaction.atomic(using="other"):
            Entry.objects.using("other").create(key="elsewhere", value="")

    run_atomic_job(job, during)

    assert set(Entry.objects.values_list("key", flat=True)) == {str(job.job_id), "kept"}


@pytest.mark.parametrize("each_engine", ["own_engine"], indirect=True)  # only it checks before the COMMIT
def test_a_deferred_constraint_fails_the_attempt_and_says_why():
    """It is that failure, whether the database speaks before COMMIT or in it."""
    job = claimed_job()
    before = snapshot_tables()
    gate = CompletionState()

    with pytest.raises(IntegrityError) as caught:
        run_atomic_job(
            job,
            lambda: Permission.objects.create(codename="x", name="x", content_type_id=987_654),
            gate=gate,
        )

    assert snapshot_tables() == before
    assert gate.written is (connection.vendor == "sqlite"), "there alone it is COMMIT that refuses"
    assert settle_reports(make_report(job, InDoubt(ERROR))) == [SettleVerdict.APPLIED]
    assert attempt_outcomes(job) == [(1, "failed")]
    assert "constraint" in str(caught.value).lower()


def test_an_error_after_the_commit_changes_nothing():
    job = claimed_job()
    gate = CompletionState()

    def later():
        raise ProgrammingError("after the commit")

    with pytest.raises(ProgrammingError):
        run_atomic_job(job, lambda: transaction.on_commit(later), gate=gate)

    assert gate.written
    assert job_row(job).job_state is JobState.SUCCEEDED
    assert settle_reports(make_report(job, InDoubt(ERROR))) == [SettleVerdict.LANDED]
    assert attempt_outcomes(job) == [(1, "succeeded")]
    assert Entry.objects.count() == 1


# A COMMIT whose reply was lost.


def test_in_doubt_report_is_a_failure_if_the_commit_was_not_applied():
    job = claimed_job()

    assert settle_reports(make_report(job, InDoubt(ERROR))) == [SettleVerdict.APPLIED]

    assert (job_row(job).job_state, job_row(job).failures) == (JobState.READY, 1)
    assert attempt_outcomes(job) == [(1, "failed")]


def test_in_doubt_report_returns_landed_if_the_commit_was_applied():
    job = claimed_job()
    run_atomic_job(job)
    before = snapshot_tables()

    assert settle_reports(make_report(job, InDoubt(ERROR))) == [SettleVerdict.LANDED]

    assert snapshot_tables() == before


def test_in_doubt_report_after_the_sweep_is_stale():
    job = claimed_job()
    expire(jitter=lambda: 0.0, using="default", now=now_plus(LEASE))
    before = snapshot_tables()

    assert settle_reports(make_report(job, InDoubt(ERROR)), now=now_plus(LEASE)) == [SettleVerdict.STALE]

    assert snapshot_tables() == before


def test_in_doubt_report_returns_locked_until_the_commit_finishes():
    needs_row_locks()
    job = claimed_job()

    with second_connection() as other:
        with transaction.atomic(using=other):
            list(type(job_row(job)).objects.using(other).filter(pk=job.job_id).select_for_update())
            assert settle_reports(make_report(job, InDoubt(ERROR))) == [SettleVerdict.LOCKED]
            Attempt.objects.using(other).create(
                job_id=job.job_id,
                number=job.attempt,
                worker=WORKER,
                outcome="succeeded",
                finished_at=NOW,
            )
        assert settle_reports(make_report(job, InDoubt(ERROR))) == [SettleVerdict.LANDED]
