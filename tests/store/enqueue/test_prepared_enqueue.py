"""The door of operations: a prepared enqueue is carried out once, or never will be."""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from io import StringIO
from unittest.mock import Mock

import pytest
from django.core.management import call_command
from django.db import IntegrityError, OperationalError, connection, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave.core.actions import RequeueResult
from django_backwave.core.driver.maintenance_timer import PRUNE
from django_backwave.core.keys import Admission, Intent, OnConflict, Window
from django_backwave.core.operation import Disposition, Resolution
from django_backwave.core.states import JobState
from django_backwave.exceptions import CannotResolve, OperationExpired, OperationMismatch
from django_backwave.models import Job, Key, Operation
from django_backwave.monitoring.doctor import CheckLimits, Severity
from django_backwave.monitoring.doctor.diagnosis import run_all_checks
from django_backwave.store.enqueue import prepared_enqueues
from django_backwave.store.enqueue.enqueue import insert_many, insert_one
from django_backwave.store.enqueue.keyed import enqueue_by_key
from django_backwave.store.enqueue.prepared_enqueues import execute_prepared_enqueue, resolve
from django_backwave.store.enqueue.records import EnqueueCommand
from django_backwave.store.enqueue.unique import keys, result
from django_backwave.store.maintenance import retention
from django_backwave.store.maintenance.retention import prune_enqueue_records
from django_backwave.store.operate.actions import requeue
from tests.store.races import (
    WAIT_TIMEOUT,
    needs_row_locks,
    race_in_rounds,
    run_behind_transaction,
    run_concurrently,
)
from tests.support.factories import (
    LEASE,
    NOW,
    WORKER,
    claim,
    job_row,
    make_report,
    new_job,
    now_plus,
    second_connection,
    settle_reports,
)
from tests.worker.support import make_maintenance

pytestmark = pytest.mark.django_db(transaction=True)

DAY = 24 * 3600.0


def command(*, digest="the work", plain=False, **changes):
    """Return a command that was prepared at `NOW`."""
    return EnqueueCommand(new_job(**changes), digest, now_plus(300), now_plus(300 + DAY), plain)


def keyed_command(on_conflict=OnConflict.RETURN, key="k", **changes):
    intent = Intent(key, on_conflict, Window.FOREVER, frozenset({"shop.send_receipt"}))
    return command(intent=intent, **changes)


def execute_prepared(given, *, using="default", now=NOW):
    return execute_prepared_enqueue(given, using=using, now=now)


def resolve_prepared(given, *, timeout=WAIT_TIMEOUT, using="default", now=NOW):
    return resolve(given, timeout=timeout, using=using, now=now)


def uncommitted_insert(given, *, rolled_back=False):
    """Return what a stranger does in a transaction that is still open, and how it ends."""

    def insert(using):
        if given.plain:
            insert_one(given.job, using=using, now=NOW)
        else:
            execute_prepared(given, using=using)
        transaction.set_rollback(rolled_back, using=using)

    return insert


# Carrying out.


def test_repeated_prepared_enqueue_creates_one_job():
    given = command(tags=(("", "vip"),))
    first, second = execute_prepared(given), execute_prepared(given)

    assert (first.now, second.now) == (True, False)
    assert first.result == second.result
    assert (first.result.admission, first.result.job_id) == (Admission.NEW, given.job.id)
    assert Job.objects.get().tags.count() == 1
    assert Operation.objects.get().created is True


@pytest.mark.parametrize("job", [command, keyed_command])
def test_concurrent_prepared_enqueues_create_one_job(job):
    given = job()
    found = run_concurrently(*[lambda: execute_prepared(given)] * 4)

    assert Job.objects.count() == 1
    assert sorted(each.now for each in found) == [False, False, False, True]
    assert {each.result.job_id for each in found} == {given.job.id}


def test_prepared_enqueue_waits_for_an_uncommitted_duplicate():
    given = command()
    assert run_behind_transaction(uncommitted_insert(given), lambda: execute_prepared(given)).now is False
    assert Job.objects.count() == 1


def test_prepared_enqueue_creates_the_job_if_a_concurrent_one_rolls_back():
    given = command()
    assert (
        run_behind_transaction(
            uncommitted_insert(given, rolled_back=True), lambda: execute_prepared(given)
        ).now
        is True
    )
    assert Job.objects.count() == 1


def test_prepared_enqueue_rolls_back_with_the_callers_transaction():
    given = command()
    with pytest.raises(LookupError), transaction.atomic():
        execute_prepared(given)
        raise LookupError
    assert (Job.objects.count(), Operation.objects.count()) == (0, 0)
    assert execute_prepared(given).now is True


def test_different_digest_raises_operation_mismatch_and_keeps_the_transaction():
    given = command()
    execute_prepared(given)
    with transaction.atomic():
        with pytest.raises(OperationMismatch, match=f"Operation {given.job.id} was recorded with other work"):
            execute_prepared(given._replace(digest="other work"))
        execute_prepared(command())
    assert Job.objects.count() == 2


def test_enqueue_after_the_deadline_raises_operation_expired():
    given = command()
    with pytest.raises(OperationExpired, match="deadline 2026-03-01 12:05:00 UTC") as caught:
        execute_prepared(given, now=now_plus(301))
    assert caught.value.disposition is Disposition.UNKNOWN, "an earlier call may be on its way"
    assert (Job.objects.count(), Operation.objects.count()) == (0, 0)


def test_repeat_after_the_deadline_returns_the_existing_job():
    given, plain = command(), command(plain=True)
    first = execute_prepared(given)
    insert_one(plain.job, using="default", now=NOW)

    assert execute_prepared(given, now=now_plus(301)).result == first.result
    assert execute_prepared(plain, now=now_plus(301)).result.job_id == plain.job.id


@pytest.mark.parametrize("on_conflict", OnConflict)
def test_repeat_of_an_applied_plain_enqueue_creates_no_second_job(on_conflict):
    given = keyed_command(on_conflict, plain=True)
    keys.enqueue([given.job], using="default", now=NOW)

    found = execute_prepared(given, now=now_plus(1))

    assert (found.result.admission, found.result.generation) == (Admission.NEW, 1)
    assert (Job.objects.count(), Key.objects.get().generation) == (1, 1)
    assert execute_prepared(given, now=now_plus(2)).result._replace(enqueued_at=NOW) == found.result._replace(
        enqueued_at=NOW
    )


def test_repeat_of_a_finished_plain_enqueue_starts_no_new_generation():
    """A new generation would be begun otherwise, under the same id."""
    given = keyed_command(OnConflict.NEW_GENERATION, plain=True, queue="mail")
    keys.enqueue([given.job], using="default", now=NOW)
    [taken] = claim("mail", 1, worker=WORKER, lease=LEASE, using="default", now=NOW)
    settle_reports(make_report(taken))

    assert execute_prepared(given, now=now_plus(1)).result.generation == 1
    assert Job.objects.count() == 1


def test_plain_enqueue_finishing_during_its_repeat_starts_no_new_generation(monkeypatch):
    """After this call has looked for its job, and before it has locked the key."""
    given = keyed_command(OnConflict.NEW_GENERATION, plain=True, queue="mail")
    look = prepared_enqueues._find_job

    def look_too_early(job, using):
        monkeypatch.setattr(prepared_enqueues, "_find_job", look)
        keys.enqueue([given.job], using=using, now=NOW)
        [taken] = claim("mail", 1, worker=WORKER, lease=LEASE, using=using, now=NOW)
        settle_reports(make_report(taken))

    monkeypatch.setattr(prepared_enqueues, "_find_job", look_too_early)
    with transaction.atomic():
        landed = execute_prepared(given, now=now_plus(1)).result

    assert (landed.job_id, landed.generation) == (given.job.id, 1)
    assert (Job.objects.count(), Key.objects.get().generation) == (1, 1)
    assert resolve_prepared(given, now=now_plus(2)) is Resolution.APPLIED


def test_repeat_of_an_uncommitted_plain_enqueue_returns_its_job():
    given = command(plain=True)
    assert (
        run_behind_transaction(uncommitted_insert(given), lambda: execute_prepared(given)).result.job_id
        == given.job.id
    )
    assert Job.objects.count() == 1


def test_prepared_enqueue_with_a_used_key_always_returns_the_existing_job():
    other = keyed_command()
    execute_prepared(other)
    given = keyed_command()

    first, second = execute_prepared(given, now=now_plus(1)), execute_prepared(given, now=now_plus(2))

    assert first.result.job_id == second.result.job_id == other.job.id
    assert second.result.admission is Admission.RETURN
    assert second.result.generation == 1


def test_an_enqueue_that_its_key_refuses_leaves_no_operation():
    execute_prepared(keyed_command())
    given = keyed_command(OnConflict.REJECT)
    for _ in range(2):
        with transaction.atomic(), pytest.raises(result.Refused):
            execute_prepared(given, now=now_plus(1))
    assert Operation.objects.count() == 1


def test_repeat_returns_the_final_state_of_a_pruned_job():
    other, given = keyed_command(queue="mail"), keyed_command(queue="mail")
    keys.enqueue([other.job], using="default", now=NOW)
    execute_prepared(given)
    [taken] = claim("mail", 1, worker=WORKER, lease=LEASE, using="default", now=NOW)
    settle_reports(make_report(taken))
    retention.prune(keep_done=1.0, keep_dead=1.0, using="default", now=now_plus(99))

    assert Job.objects.count() == 0
    assert execute_prepared(given, now=now_plus(100)).result.settled_as is JobState.SUCCEEDED


# Resolving.


def test_resolve_returns_applied_for_a_completed_enqueue():
    given = command()
    execute_prepared(given)
    assert resolve_prepared(given) is Resolution.APPLIED
    assert resolve_prepared(given, now=now_plus(9 * DAY)) is Resolution.APPLIED


def test_enqueue_resolved_as_not_applied_raises_operation_expired():
    given = command()
    assert resolve_prepared(given) is Resolution.NOT_APPLIED
    with transaction.atomic():
        with pytest.raises(OperationExpired, match="resolved as not applied") as caught:
            execute_prepared(given)
        execute_prepared(command())
    assert caught.value.disposition is Disposition.KNOWN_NOT_APPLIED
    assert resolve_prepared(given) is Resolution.NOT_APPLIED
    assert Job.objects.count() == 1


@pytest.mark.parametrize("plain", [False, True])
def test_resolve_waits_for_an_uncommitted_insert_and_returns_applied(plain):
    given = command(plain=plain)
    assert (
        run_behind_transaction(uncommitted_insert(given), lambda: resolve_prepared(given))
        is Resolution.APPLIED
    )
    assert resolve_prepared(given) is Resolution.APPLIED
    assert job_row(given.job).job_state is JobState.READY


@pytest.mark.parametrize("plain", [False, True])
def test_resolve_returns_not_applied_if_the_concurrent_insert_rolls_back(plain):
    given = command(plain=plain)
    insert = uncommitted_insert(given, rolled_back=True)
    assert run_behind_transaction(insert, lambda: resolve_prepared(given)) is Resolution.NOT_APPLIED


@pytest.mark.parametrize("plain", [False, True])
def test_resolve_returns_unknown_on_timeout(plain):
    given = command(plain=plain)
    with second_connection() as other, transaction.atomic(using=other):
        uncommitted_insert(given)(other)
        assert resolve_prepared(given, timeout=0.05) is Resolution.UNKNOWN
    assert resolve_prepared(given) is Resolution.APPLIED


@pytest.mark.only_on("postgres", "mysql")
def test_resolve_returns_unknown_on_the_projects_statement_timeout():
    """Many projects bound each statement of a web request to a few seconds."""
    given = command()
    bound = {
        "postgresql": "SET statement_timeout = {:.0f}",  # milliseconds
        "mysql": "SET max_statement_time = {:.0f} / 1000",
    }[connection.vendor]
    if connection.vendor == "mysql" and not connection.mysql_is_mariadb:
        bound = "SET max_execution_time = {:.0f}"  # only for reads: resolve() ends by its own timeout
    with second_connection() as other, transaction.atomic(using=other), connection.cursor() as cursor:
        uncommitted_insert(given)(other)
        cursor.execute(bound.format(200))
        try:
            assert resolve_prepared(given) is Resolution.UNKNOWN
        finally:
            cursor.execute(bound.format(0))
    assert resolve_prepared(given) is Resolution.APPLIED


def test_resolve_raises_on_a_database_outage(monkeypatch):
    monkeypatch.setattr(
        prepared_enqueues,
        "_resolve_with_tombstone",
        Mock(side_effect=OperationalError("the server has gone away")),
    )

    with pytest.raises(OperationalError, match="gone away"):
        resolve_prepared(command())


def test_resolve_restores_the_connections_lock_timeout():
    given, blocked = command(), command()
    before = session_lock_timeout()
    resolve_prepared(given, timeout=3.0)
    with second_connection() as other, transaction.atomic(using=other):
        uncommitted_insert(blocked)(other)
        resolve_prepared(blocked, timeout=0.05)
    assert session_lock_timeout() == before


def session_lock_timeout():
    ask = {
        "postgresql": "SHOW lock_timeout",
        "mysql": "SELECT @@innodb_lock_wait_timeout",
        "sqlite": "PRAGMA busy_timeout",
    }
    with connection.cursor() as cursor:
        cursor.execute(ask[connection.vendor])
        return cursor.fetchone()


@pytest.mark.django_db(transaction=False)
def test_resolve_in_a_test_transaction_keeps_the_lock_timeout():
    before = session_lock_timeout()
    assert resolve_prepared(command(), timeout=3.0) is Resolution.NOT_APPLIED
    assert session_lock_timeout() == before


def test_insert_after_resolving_as_not_applied_raises_integrity_error():
    """The request of a plain enqueue may still be on its way when it is resolved."""
    given = command(plain=True)
    assert resolve_prepared(given) is Resolution.NOT_APPLIED
    with pytest.raises(IntegrityError):
        insert_one(given.job, using="default", now=now_plus(1))
    with pytest.raises(IntegrityError):
        insert_many([new_job(), given.job], using="default", now=now_plus(1))
    assert Job.objects.count() == 1


def test_replace_after_resolving_as_not_applied_raises_integrity_error():
    """It leaves no job of its own, but an operation."""
    keys.enqueue([keyed_command().job], using="default", now=NOW)
    given = keyed_command(OnConflict.REPLACE, plain=True, priority=9)
    assert resolve_prepared(given) is Resolution.NOT_APPLIED
    with pytest.raises(IntegrityError):
        enqueue_by_key([given.job], lambda _: given, using="default", now=now_plus(1))
    assert not Job.objects.filter(priority=9, state=JobState.READY).exists()


def test_tombstone_job_cannot_be_claimed_or_requeued_and_is_pruned():
    given = command(plain=True, queue="mail")
    resolve_prepared(given)

    assert job_row(given.job).cause == "resolved as not applied: it was never enqueued"
    assert requeue([given.job.id], using="default", now=now_plus(1)) == {
        given.job.id: RequeueResult.NOT_REQUEUEABLE
    }
    assert job_row(given.job).job_state is JobState.CANCELLED
    assert claim("mail", 9, worker=WORKER, lease=LEASE, using="default", now=now_plus(1)) == []
    prune_enqueue_records(using="default", now=now_plus(301 + DAY))
    assert retention.prune(keep_done=1.0, keep_dead=1.0, using="default", now=now_plus(301 + DAY)) == 1


def test_doctor_reports_no_error_for_a_tombstone_job():
    resolve_prepared(command(plain=True))
    results = run_all_checks(
        limits=CheckLimits(), known=("shop.send_receipt",), using="default", now=now_plus(1)
    )
    assert [result for result in results if result.severity is Severity.ERROR] == []


def test_resolve_inside_a_transaction_raises_cannot_resolve():
    given = command()
    with transaction.atomic(), pytest.raises(CannotResolve, match="a rollback would undo the answer"):
        resolve_prepared(given)
    assert Operation.objects.count() == 0


def test_resolve_with_a_different_digest_raises_operation_mismatch():
    given = command()
    execute_prepared(given)
    with pytest.raises(OperationMismatch):
        resolve_prepared(given._replace(digest="other work"))


def test_resolve_after_the_retention_period_is_unknown_unless_the_job_exists():
    given, plain = command(), command(plain=True)
    insert_one(plain.job, using="default", now=NOW)

    assert resolve_prepared(given, now=now_plus(301 + DAY)) is Resolution.UNKNOWN
    assert resolve_prepared(plain, now=now_plus(301 + DAY)) is Resolution.APPLIED
    assert Operation.objects.count() == 0


def test_tombstone_does_not_count_as_applied_after_its_operation_is_pruned():
    given = command(plain=True)
    resolve_prepared(given)
    prune_enqueue_records(using="default", now=now_plus(301 + DAY))
    assert resolve_prepared(given, now=now_plus(302 + DAY)) is Resolution.UNKNOWN
    with pytest.raises(OperationExpired):
        execute_prepared(given, now=now_plus(302 + DAY))


@pytest.mark.parametrize("plain", [False, True])
def test_resolve_agrees_with_a_racing_enqueue(plain):
    """One of them is first, and the other one knows."""
    given = [command(plain=plain) for _ in range(10)]

    def enqueue(number):
        try:
            if plain:
                insert_one(given[number].job, using="default", now=NOW)
            else:
                execute_prepared(given[number])
        except IntegrityError, OperationExpired:
            return False
        return True

    enqueued, answers = race_in_rounds(10, enqueue, lambda number: resolve_prepared(given[number]))

    assert [answer is Resolution.APPLIED for answer in answers] == enqueued
    ready = Job.objects.filter(state=JobState.READY).values_list("pk", flat=True)
    expected = {each.job.id for each, done in zip(given, enqueued, strict=True) if done}
    assert set(ready) == expected


# Forgetting.


def test_a_job_is_kept_as_long_as_its_enqueue_can_be_repeated():
    """Else the repetition could not say how it has ended."""
    given = command()
    execute_prepared(given)
    [taken] = claim(given.job.queue, 1, worker=WORKER, lease=LEASE, using="default", now=NOW)
    settle_reports(make_report(taken))
    old = {"keep_done": 1.0, "keep_dead": 1.0, "using": "default"}

    assert retention.prune(**old, now=now_plus(DAY)) == 0
    prune_enqueue_records(using="default", now=now_plus(301 + DAY))
    assert retention.prune(**old, now=now_plus(301 + DAY)) == 1


def test_operations_are_pruned_a_day_after_their_deadline():
    execute_prepared(command())
    resolve_prepared(command())
    assert prune_enqueue_records(using="default", now=now_plus(299 + DAY)) == 0
    assert prune_enqueue_records(using="default", now=now_plus(300 + DAY)) == 2
    assert Operation.objects.count() == 0


def test_prune_enqueue_records_deletes_the_oldest_up_to_its_limit():
    for seconds in (3, 1, 2):
        execute_prepared(command()._replace(deadline=NOW + timedelta(seconds=seconds)))
    assert prune_enqueue_records(limit=2, using="default", now=now_plus(9 + DAY)) == 2
    assert Operation.objects.get().deadline == now_plus(3)


def test_prune_enqueue_records_skips_a_locked_row():
    given = command()
    execute_prepared(given)
    execute_prepared(command())
    needs_row_locks()
    with second_connection() as other, transaction.atomic(using=other):
        list(Operation.objects.using(other).filter(pk=given.job.id).select_for_update())
        assert prune_enqueue_records(using="default", now=now_plus(999 + DAY)) == 1


def test_prepared_enqueue_takes_four_queries():
    given = command()
    with CaptureQueriesContext(connection) as queries:
        execute_prepared(given)
    assert sum("django_backwave" in query["sql"] for query in queries) == 4


def test_prune_command_deletes_all_old_operations(monkeypatch):
    monkeypatch.setattr(retention, "BATCH_SIZE", 1)
    monkeypatch.setattr(retention, "prune_enqueue_records", partial(prune_enqueue_records, limit=1))
    for _ in range(3):
        execute_prepared(command())
    call_command("backwave_prune", stdout=StringIO())
    assert Operation.objects.count() == 0


def test_worker_prunes_one_batch_of_operations_and_reports_if_more_remain(monkeypatch):
    monkeypatch.setattr(retention, "BATCH_SIZE", 2)
    monkeypatch.setattr(retention, "prune_enqueue_records", partial(prune_enqueue_records, limit=2))
    worker = make_maintenance(keep_done=None, keep_dead=None, keep_received=None)
    for _ in range(3):
        execute_prepared(command())
    assert worker.run_batch(PRUNE) is True
    assert Operation.objects.count() == 1
    assert worker.run_batch(PRUNE) is False
    assert Operation.objects.count() == 0
