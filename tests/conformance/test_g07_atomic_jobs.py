"""G7: an atomic job's writes and its fenced completion are one transaction."""

from __future__ import annotations

import signal

import pytest
from django.db import connection

from django_backwave.core.outcome import Succeeded
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.settle.atomic import CompletionState, LeaseGone, atomic_job_transaction
from tests.app.models import Entry
from tests.store.races import run_behind_transaction
from tests.support.factories import (
    LEASE,
    NOW,
    OTHER_WORKER,
    WORKER,
    attempt_outcomes,
    claim_again,
    claimed_job,
    job_row,
    make_report,
    now_plus,
    second_connection,
)
from tests.worker import support
from tests.worker.running.atomic_support import (
    BlockingAtomicJob,
    committed_attempts,
    enqueue,
    run_worker,
    worker,
    worker_frozen_in_transaction,
)

pytestmark = [pytest.mark.guarantee("G7"), pytest.mark.django_db(transaction=True)]


def run_atomic_job(job, during=lambda: None, *, worker_name=WORKER, now=NOW):
    """Run an atomic job that writes an entry, and what comes `during` it."""
    gate = CompletionState()
    success = Succeeded('"done"')
    with atomic_job_transaction(
        gate, job, worker=worker_name, report=lambda: make_report(job, success), using="default", now=now
    ):
        Entry.objects.create(key=str(job.job_id), value="written")
        during()
    return gate.written


def test_writes_and_success_are_seen_together():
    job = claimed_job()
    with second_connection() as other:

        def look():
            assert Entry.objects.using(other).count() == 0
            assert Job.objects.using(other).get().state == JobState.RUNNING

        assert run_atomic_job(job, look)
        assert Entry.objects.using(other).count() == 1
        assert Job.objects.using(other).get().state == JobState.SUCCEEDED
    assert (job_row(job).output, attempt_outcomes(job)) == ("done", [(1, "succeeded")])


def test_a_handler_that_fails_leaves_none_of_its_writes():
    job = claimed_job()

    def fail():
        raise ValueError("no stock")

    with pytest.raises(ValueError, match="no stock"):
        run_atomic_job(job, fail)

    assert Entry.objects.count() == 0
    assert (job_row(job).state, attempt_outcomes(job)) == (JobState.RUNNING, [])


@pytest.mark.parametrize("case", ["expired", "stranger", "earlier attempt"])
def test_without_the_lease_everything_is_rolled_back(case):
    job = claimed_job()
    if case == "earlier attempt":
        expire(jitter=lambda: 0.0, using="default", now=now_plus(LEASE))
        claim_again(job, now=now_plus(LEASE))

    with pytest.raises(LeaseGone):
        run_atomic_job(
            job,
            worker_name=OTHER_WORKER if case == "stranger" else WORKER,
            now=now_plus(LEASE) if case == "expired" else NOW,
        )

    assert Entry.objects.count() == 0
    assert "succeeded" not in dict(attempt_outcomes(job)).values()


@pytest.mark.needs("row_locks")
def test_lease_taken_over_during_the_row_lock_wait_raises_lease_gone():
    """The guard is checked again on the row as it is after the wait."""
    job = claimed_job()

    def take_over(other):
        Job.objects.using(other).filter(pk=job.job_id).update(worker=OTHER_WORKER, attempt=2)

    def late():
        with pytest.raises(LeaseGone):
            run_atomic_job(job)
        return True

    assert run_behind_transaction(take_over, late)
    assert Entry.objects.count() == 0


@pytest.mark.slow
@pytest.mark.parametrize("name", ["atomic.write_and_wait", "atomic.write_in_block"])
def test_writes_of_a_worker_killed_in_an_atomic_job_are_rolled_back(tmp_path, name):
    """With `@job(atomic=True)`, and with `context.atomic()` inside a handler."""
    with worker("--poll", "0.1") as killed:
        held = BlockingAtomicJob(tmp_path / "job", name)
        held.wait_for("started 1")
        killed.send(signal.SIGKILL)
        killed.wait()
    assert committed_attempts() == []
    support.end_lease(held.job)

    run_worker("--drain")

    assert committed_attempts() == [2]
    assert support.attempt_history(held.job) == [(1, "abandoned"), (2, "succeeded")]


@pytest.mark.slow
def test_atomic_job_of_a_frozen_worker_commits_its_writes_once(tmp_path):
    """Where rows are locked singly another worker takes over; SQLite's one lock keeps it for the first."""
    with worker_frozen_in_transaction(tmp_path / "job") as (frozen, held):
        if connection.vendor != "sqlite":
            assert run_worker("--drain").code == 0
        held.go()
        frozen.send(signal.SIGCONT)
        frozen.wait_for(f"job={held.job.pk}", "action=attempt_ended", "attempt=1")

    succeeded = [number for number, outcome in support.attempt_history(held.job) if outcome == "succeeded"]
    assert committed_attempts() == succeeded
    assert len(succeeded) == 1


@pytest.mark.slow
def test_ten_atomic_jobs_write_exactly_ten_times(tmp_path):
    folders = [tmp_path / str(number) for number in range(10)]
    for folder in folders:
        folder.mkdir()
        (folder / "go").touch()
    jobs = [enqueue("atomic.write_and_wait", folder) for folder in folders]

    assert run_worker("--drain").code == 0

    assert {support.reload_job(job).job_state for job in jobs} == {JobState.SUCCEEDED}
    assert sorted(entry.key for entry in Entry.objects.all()) == sorted(f"{job.pk} 1" for job in jobs)
