"""Retention: what ended long ago is deleted, with exactly what hangs on it, in bounded slices."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager

import pytest
from django.db import OperationalError, connection, transaction
from django.db.models import RestrictedError
from django.db.models.signals import post_delete, pre_delete

from django_backwave.core.states import TERMINAL, JobState
from django_backwave.models import Attempt, Job, Worker
from django_backwave.store.database import failpoint
from django_backwave.store.database.locking import limit_lock_wait
from django_backwave.store.maintenance import retention
from django_backwave.store.maintenance.retention import (
    WORKER_RETENTION_SECONDS,
    count_prunable,
    prune_workers,
)
from tests.app.models import Export, Invoice
from tests.store.races import needs_row_locks, rows_locked
from tests.support.factories import (
    NOW,
    WORKER,
    attempt_outcomes,
    claimed_job,
    new_job,
    now_plus,
    ready_job,
    second_connection,
)

pytestmark = pytest.mark.django_db
committing = pytest.mark.django_db(transaction=True)

DONE, DEAD = 100.0, 1000.0  # seconds that jobs of the two classes are kept


def prune_jobs(*, keep_done=DONE, keep_dead=DEAD, limit=100, now=NOW):
    return retention.prune(keep_done=keep_done, keep_dead=keep_dead, limit=limit, using="default", now=now)


def finished_job(state, ago):
    """Return a job with one attempt that ended some seconds ago."""
    job = ready_job(state=state, finished_at=now_plus(-ago))
    Attempt.objects.create(
        job_id=job.pk, number=1, worker=WORKER, finished_at=now_plus(-ago), outcome="succeeded"
    )
    return job


def remaining_ids():
    return set(Job.objects.values_list("pk", flat=True))


@contextmanager
def unknown_referencing_table(*jobs):
    """Have a table with a foreign key to these jobs of which Django knows nothing."""
    key, told = Job._meta.pk, "" if connection.vendor == "mysql" else "DEFERRABLE INITIALLY DEFERRED"
    column = (
        f"job_id {key.db_type(connection)}, FOREIGN KEY (job_id) REFERENCES {Job._meta.db_table} (id) {told}"
    )
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE TABLE removed ({column})")
        try:
            kept = [[key.get_db_prep_value(job.pk, connection)] for job in jobs]
            cursor.executemany("INSERT INTO removed VALUES (%s)", kept)
            yield
        finally:
            cursor.execute("DROP TABLE removed")


@pytest.fixture
def connect_receiver():
    """Return a function that connects a receiver to a signal about jobs until the test ends."""
    with ExitStack() as stack:

        def connect(signal, receiver):
            signal.connect(receiver, sender=Job)
            stack.callback(signal.disconnect, receiver, sender=Job)

        yield connect


@pytest.mark.parametrize("state", sorted(TERMINAL))
def test_job_is_pruned_once_older_than_the_retention_for_its_state(state):
    """A job is deleted once it ended longer ago than its class is kept, and not an instant before."""
    keep = DONE if state in (JobState.SUCCEEDED, JobState.CANCELLED) else DEAD
    finished_job(state, keep + 0.000001)
    young = finished_job(state, keep)

    assert prune_jobs() == 1
    assert remaining_ids() == {young.pk}
    assert prune_jobs(now=now_plus(0.000001)) == 1


def test_retention_of_none_keeps_those_jobs_forever():
    """None keeps a class of jobs for ever, and only that one."""
    done, dead = finished_job(JobState.SUCCEEDED, 10**6), finished_job(JobState.DEAD_LETTERED, 10**6)

    assert prune_jobs(keep_done=None, keep_dead=None) == 0
    assert prune_jobs(keep_dead=None) == 1
    assert remaining_ids() == {dead.pk}
    finished_job(JobState.CANCELLED, 10**6)
    assert prune_jobs(keep_done=None) == 1
    assert done.pk not in remaining_ids()


def test_unfinished_jobs_are_never_pruned():
    """G2: no job is ever pruned before it ended, however old it is."""
    waiting, due = ready_job(state=JobState.WAITING), ready_job()
    running = claimed_job()

    assert prune_jobs(now=now_plus(10**8)) == 0
    assert remaining_ids() == {waiting.pk, due.pk, running.job_id}


def test_prune_deletes_the_oldest_jobs_up_to_its_limit():
    """A prune deletes so many jobs at most, the oldest of a state before the others."""
    jobs = [finished_job(JobState.SUCCEEDED, 200 + seconds) for seconds in (5, 9, 1, 7)]
    dead = finished_job(JobState.QUARANTINED, 5000)

    assert prune_jobs(limit=3) == 3
    assert remaining_ids() == {jobs[2].pk, dead.pk}
    assert prune_jobs(limit=2) == 2
    assert prune_jobs(limit=2) == 0


def test_prune_deletes_only_the_attempts_of_pruned_jobs():
    """A job's history goes with it, and nobody else's."""
    old, young = finished_job(JobState.SUCCEEDED, 101), finished_job(JobState.SUCCEEDED, 99)

    prune_jobs()

    assert (attempt_outcomes(old), attempt_outcomes(young)) == ([], [(1, "succeeded")])


def test_prune_honours_on_delete_set_null_of_related_models():
    """Another app's rows that point at a pruned job are treated as their on_delete says."""
    old, young = finished_job(JobState.SUCCEEDED, 101), finished_job(JobState.SUCCEEDED, 99)
    of_old, of_young = Export.objects.create(job=old), Export.objects.create(job=young)

    assert prune_jobs() == 1

    of_old.refresh_from_db()
    of_young.refresh_from_db()
    assert (of_old.job_id, of_young.job_id) == (None, young.pk)


def test_prune_sends_post_delete():
    """Whoever listens for deleted jobs hears of pruned ones: they go through Django's collector."""
    finished_job(JobState.SUCCEEDED, 101)
    heard = []

    def listen(instance, **_):
        heard.append(instance)

    post_delete.connect(listen, sender=Job)
    try:
        prune_jobs()
    finally:
        post_delete.disconnect(listen, sender=Job)

    assert len(heard) == 1


def test_prune_uses_the_database_clock_by_default():
    """G10: without a virtual clock the database's tells what is old."""
    ready_job(state=JobState.SUCCEEDED, finished_at=now_plus(-(10**9)))
    young = ready_job(state=JobState.SUCCEEDED, now=None)
    Job.objects.filter(pk=young.pk).update(finished_at=young.enqueued_at)

    assert prune_jobs(now=None) == 1
    assert remaining_ids() == {young.pk}


def test_prune_batch_takes_a_bounded_number_of_queries(django_assert_max_num_queries):
    """G12: the number of statements grows with the classes, not with the jobs."""
    for _ in range(30):
        finished_job(JobState.SUCCEEDED, 101)

    with django_assert_max_num_queries(34):
        assert prune_jobs() == 30


@committing
def test_a_locked_job_delays_no_prune():
    """A job whose row somebody has locked waits for the next prune; the others do not."""
    stuck, free = finished_job(JobState.SUCCEEDED, 102), finished_job(JobState.SUCCEEDED, 101)

    with rows_locked(stuck):
        assert prune_jobs() == 1

    assert free.pk not in remaining_ids()
    assert prune_jobs() == 1
    assert Attempt.objects.count() == 0


def test_prune_workers_deletes_stale_worker_rows_but_not_their_jobs():
    """The row of a worker goes after a day of silence; it holds no job, whatever it says."""
    for name, silence in (("gone", WORKER_RETENTION_SECONDS + 1), ("there", WORKER_RETENTION_SECONDS)):
        Worker.objects.create(
            name=name, host="h", pid=1, started_at=NOW, names=[], concurrency=1, version="1",
            seen_at=now_plus(-silence),
        )  # fmt: skip
    job = claimed_job(worker="gone")

    assert prune_workers(using="default", now=NOW) == 1
    assert [worker.name for worker in Worker.objects.all()] == ["there"]
    assert Job.objects.get(pk=job.job_id).state == JobState.RUNNING


def test_ids_are_never_used_again():
    """A pruned job's id belongs to no later job."""
    job = finished_job(JobState.SUCCEEDED, 101)
    prune_jobs()

    assert new_job().id > job.pk


def test_prune_skips_a_protected_job_and_deletes_the_others():
    """A foreign key with PROTECT keeps its job, and stops no prune."""
    kept, gone = finished_job(JobState.SUCCEEDED, 102), finished_job(JobState.SUCCEEDED, 101)
    Invoice.objects.create(job_id=kept.pk)

    assert prune_jobs() == 1

    assert kept.pk in remaining_ids()
    assert gone.pk not in remaining_ids()


def test_protected_jobs_are_excluded_by_the_prune_query(django_assert_max_num_queries):
    """Else each prune would try them one by one, and never come to what is behind them."""
    for age in range(2, 42):
        Invoice.objects.create(job_id=finished_job(JobState.SUCCEEDED, 100 + age).pk)
    gone = finished_job(JobState.SUCCEEDED, 101)

    assert count_prunable(keep_done=100.0, keep_dead=None, using="default", now=NOW) == 1
    with django_assert_max_num_queries(34):
        assert prune_jobs(limit=2) == 1
    assert gone.pk not in remaining_ids()


def test_prune_pages_through_protected_jobs_across_calls(monkeypatch):
    """There may be millions, and it claims nothing meanwhile; the next prune goes on from there."""
    monkeypatch.setattr(retention, "PAGE_SIZE", 3)
    oldest, *_ = protecting = [
        Invoice.objects.create(job_id=finished_job(JobState.SUCCEEDED, 150 - number // 4).pk)
        for number in range(12)
    ]
    gone, past = finished_job(JobState.SUCCEEDED, 101), {}

    def go_on():
        return retention.prune(keep_done=DONE, keep_dead=None, past=past, looks=2, using="default", now=NOW)

    assert [go_on(), go_on()] == [0, 1], "four ended at the same instant, and are one window"
    assert remaining_ids() == {invoice.job_id for invoice in protecting}
    assert gone.pk not in remaining_ids()
    oldest.delete()
    assert go_on() == 1, "behind the last one it begins anew"


@committing
def test_a_prune_does_not_wait_for_rows_of_other_apps():
    """Their transaction may wait for what the prune has locked: the database would end one of the two."""
    needs_row_locks()
    stuck, free = finished_job(JobState.SUCCEEDED, 102), finished_job(JobState.SUCCEEDED, 101)
    Export.objects.create(job=stuck)

    with second_connection() as other, transaction.atomic(using=other):
        Export.objects.using(other).select_for_update().get()
        with transaction.atomic(), limit_lock_wait(5, using="default"):  # or it might wait for ever
            assert prune_jobs() == 1

    assert remaining_ids() == {stuck.pk}
    assert free.pk not in remaining_ids()
    assert prune_jobs() == 1


@committing
def test_prune_stops_after_max_lock_timeouts(monkeypatch):
    """As by a new index on the table of another app: its worker claims and settles nothing meanwhile."""
    needs_row_locks()
    for _ in range(5):
        Export.objects.create(job=finished_job(JobState.SUCCEEDED, 101))
    tries, delete = [], retention._delete_locked_jobs
    monkeypatch.setattr(
        retention, "_delete_locked_jobs", lambda *given: tries.append(given) or delete(*given)
    )
    monkeypatch.setattr(retention, "MAX_LOCK_TIMEOUTS", 2, raising=False)

    with second_connection() as other, transaction.atomic(using=other):
        list(Export.objects.using(other).select_for_update())
        assert prune_jobs() == 0

    assert len(tries) == 2
    assert prune_jobs() == 5


def inject_deadlock_errors(monkeypatch: pytest.MonkeyPatch, times: int) -> None:
    """Let so many deletes end as InnoDB ends the loser of a deadlock."""
    errors = [OperationalError(1213, "Deadlock found when trying to get lock") for _ in range(times)]

    def lose() -> None:
        if errors:
            raise errors.pop()

    monkeypatch.setitem(failpoint._armed, "prune: jobs deleted", lose)


@committing
@pytest.mark.parametrize(("times", "deleted"), [(1, 8), (retention.MAX_LOCK_TIMEOUTS, 0)])
def test_a_lost_deadlock_counts_as_a_lock_time_out(monkeypatch, times, deleted):
    for _ in range(8):
        finished_job(JobState.SUCCEEDED, 101)
    inject_deadlock_errors(monkeypatch, times)

    assert prune_jobs() == deleted
    assert len(remaining_ids()) == Attempt.objects.count() == 8 - deleted


@committing
def test_deadlock_inside_the_callers_transaction_is_raised(monkeypatch):
    finished_job(JobState.SUCCEEDED, 101)
    inject_deadlock_errors(monkeypatch, 1)

    with pytest.raises(OperationalError, match="Deadlock"), transaction.atomic():
        prune_jobs()


@committing
def test_foreign_key_unknown_to_django_keeps_only_its_own_job(monkeypatch):
    """The table of an app that was removed, or that is not installed where the worker runs."""
    monkeypatch.setattr(retention, "RETRY_BATCH_SIZE", 3)
    jobs = [finished_job(JobState.SUCCEEDED, 110 - number) for number in range(8)]
    with unknown_referencing_table(jobs[4]):
        assert prune_jobs() == 7
    assert remaining_ids() == {jobs[4].pk}
    assert Attempt.objects.get().job_id == jobs[4].pk


@committing
def test_prune_resumes_across_calls_past_jobs_kept_by_unknown_foreign_keys(monkeypatch):
    """It tries each by itself, and claims and settles nothing meanwhile."""
    monkeypatch.setattr(retention, "MAX_REFUSALS", 3, raising=False)
    jobs = [finished_job(JobState.SUCCEEDED, 110 - number) for number in range(5)]
    tries, delete = [], retention._delete_locked_jobs
    monkeypatch.setattr(
        retention, "_delete_locked_jobs", lambda *given: tries.append(given) or delete(*given)
    )
    past = {}

    def go_on():
        tries.clear()
        count = retention.prune(keep_done=DONE, keep_dead=None, past=past, looks=9, using="default", now=NOW)
        return count, len(tries)

    with unknown_referencing_table(*jobs[:4]):
        assert go_on() == (0, 3), "all, the first, the second"
        assert go_on() == (0, 3), "the rest, the third, the fourth"
        assert go_on() == (1, 1)
        assert go_on() == (0, 3), "behind the last one it begins anew"


def test_restricted_job_does_not_stop_the_rest_of_its_batch(monkeypatch, connect_receiver):
    """The next prune looks behind this window, and comes back to it after all others."""
    monkeypatch.setattr(retention, "PAGE_SIZE", 6)
    jobs = [finished_job(JobState.SUCCEEDED, 120 - number) for number in range(8)]
    kept = jobs[1]

    def refuse(instance, **_):
        if instance == kept:
            raise RestrictedError("another row keeps it", {kept})

    connect_receiver(pre_delete, refuse)

    assert prune_jobs(limit=4) == 4
    assert remaining_ids() == {kept.pk, *(job.pk for job in jobs[5:])}


def test_prune_stops_after_max_refusals(monkeypatch, connect_receiver):
    """RESTRICT is found out by trying, and it claims and settles nothing meanwhile."""
    monkeypatch.setattr(retention, "MAX_REFUSALS", 3)
    for _ in range(5):
        finished_job(JobState.SUCCEEDED, 101)
    tried = []

    def refuse(instance, **_):
        tried.append(instance)
        raise RestrictedError("another row keeps it", {instance})

    connect_receiver(pre_delete, refuse)

    assert retention.prune(keep_done=DONE, keep_dead=None, looks=9, using="default", now=NOW) == 0
    assert len(tried) == 3
