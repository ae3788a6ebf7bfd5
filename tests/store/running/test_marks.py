"""Marks: begun and done are written through the fence, one row for each job and name."""

from __future__ import annotations

import pytest

from django_backwave.core.states import JobState
from django_backwave.models import Mark
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.maintenance.retention import prune
from django_backwave.store.operate.actions import cancel, requeue
from django_backwave.store.running import marks
from django_backwave.store.running.marks import PriorMarkState
from tests.store.races import needs_row_locks, rows_locked, run_behind_transaction
from tests.support.factories import (
    LEASE,
    NOW,
    OTHER_WORKER,
    SUCCEEDED,
    WORKER,
    claim_again,
    claimed_job,
    job_row,
    make_report,
    now_plus,
    settle_reports,
)

pytestmark = pytest.mark.django_db(transaction=True)


def mark_begun(job, name="charge", *, worker=WORKER, now=NOW):
    return marks.mark_effect_begun(job.key, name, worker=worker, using="default", now=now)


def mark_done(job, name="charge", result='"R-1"', *, worker=WORKER, now=NOW):
    return marks.write_mark(job.key, name, done=True, result=result, worker=worker, using="default", now=now)


def stored_marks():
    rows = Mark.objects.order_by("pk")
    return [(each.name, each.attempt, each.begun_at, each.done_at, each.result) for each in rows]


def expire_lease_and_reclaim(job):
    """Let the lease lapse, and return the next attempt."""
    expire(jitter=lambda: 0.0, using="default", now=now_plus(LEASE))
    return claim_again(job, worker=OTHER_WORKER, now=now_plus(LEASE))


def test_mark_records_its_start_finish_and_result():
    job = claimed_job()

    assert mark_begun(job) == PriorMarkState(first=True)
    assert stored_marks() == [("charge", 1, NOW, None, None)]
    assert mark_done(job, now=now_plus(2))
    assert stored_marks() == [("charge", 1, NOW, now_plus(2), "R-1")]


def test_next_attempt_gets_the_result_of_a_finished_mark():
    job = claimed_job()
    mark_begun(job)
    mark_done(job, result='{"receipt":"R-1"}')
    newer = expire_lease_and_reclaim(job)

    marked = mark_begun(newer, worker=OTHER_WORKER, now=now_plus(LEASE))

    assert marked == PriorMarkState(first=False, done=True, result={"receipt": "R-1"})


def test_next_attempt_sees_an_unfinished_mark_and_can_finish_it():
    job = claimed_job()
    mark_begun(job)
    newer = expire_lease_and_reclaim(job)

    assert mark_begun(newer, worker=OTHER_WORKER, now=now_plus(LEASE)) == PriorMarkState(first=False)
    assert mark_done(newer, worker=OTHER_WORKER, now=now_plus(LEASE))
    assert stored_marks() == [("charge", 2, NOW, now_plus(LEASE), "R-1")]


def test_finished_mark_is_not_overwritten():
    job = claimed_job()
    mark_begun(job)
    mark_done(job)

    assert mark_done(job, result='"R-2"', now=now_plus(1))

    assert stored_marks() == [("charge", 1, NOW, NOW, "R-1")]


def test_marks_are_unique_per_job_and_exact_name():
    job, other = claimed_job(), claimed_job()

    assert [mark_begun(job, name).first for name in ("a", "A", "a ", "ä", "a")] == [True] * 4 + [False]
    assert mark_begun(other, "a").first


@pytest.mark.parametrize(
    "changes",
    [{"worker": OTHER_WORKER}, {"now": now_plus(LEASE)}],
    ids=["another worker", "lease over"],
)
def test_mark_is_refused_for_another_worker_or_an_expired_lease(changes):
    """G4."""
    job = claimed_job()
    assert mark_begun(job, **changes) is None
    assert stored_marks() == []

    mark_begun(job)
    assert mark_done(job, **changes) is False
    assert stored_marks() == [("charge", 1, NOW, None, None)]


def test_a_stale_attempt_writes_nothing():
    job = claimed_job()
    mark_begun(job)
    expire_lease_and_reclaim(job)
    before = stored_marks()

    assert mark_begun(job, "mail", now=now_plus(LEASE)) is None
    assert mark_done(job, now=now_plus(LEASE)) is False
    assert stored_marks() == before


def test_an_ended_job_has_no_new_marks():
    job = claimed_job()
    settle_reports(make_report(job))

    assert mark_begun(job) is None


def test_lease_is_rechecked_after_waiting_for_the_row_lock():
    needs_row_locks()
    job = claimed_job()

    marked = run_behind_transaction(
        lambda other: expire(jitter=lambda: 0.0, using=other, now=now_plus(LEASE)), lambda: mark_begun(job)
    )

    assert marked is None
    assert stored_marks() == []


def test_other_locked_jobs_do_not_block_a_mark():
    others = [claimed_job() for _ in range(3)]
    job = claimed_job()

    with rows_locked(*others):
        assert mark_begun(job).first
        assert mark_done(job)


def test_marks_can_be_written_after_a_cancel_request():
    job = claimed_job()
    cancel([job.job_id], using="default", now=NOW)

    assert mark_begun(job).first
    assert mark_done(job)


def test_marks_survive_a_requeue_and_are_pruned_with_the_job():
    job = claimed_job()
    mark_begun(job)
    mark_done(job)
    cancel([job.job_id], using="default", now=NOW)
    expire(jitter=lambda: 0.0, using="default", now=now_plus(LEASE))
    assert job_row(job).job_state is JobState.CANCELLED
    requeue([job.job_id], using="default", now=now_plus(LEASE))
    again = claim_again(job, now=now_plus(LEASE))

    assert mark_begun(again, now=now_plus(LEASE)).done

    settle_reports(make_report(again, SUCCEEDED), now=now_plus(LEASE))
    assert prune(keep_done=0.0, keep_dead=None, using="default", now=now_plus(LEASE + 9)) == 1
    assert stored_marks() == []
