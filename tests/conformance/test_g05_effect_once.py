"""G5: state, attempt record, output and tags commit with the guarded UPDATE, or not at all."""

from __future__ import annotations

import os
import signal

import pytest

from django_backwave.core.outcome import Succeeded
from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Tag
from django_backwave.store.database import failpoint
from django_backwave.store.maintenance.expire import expire
from tests.store.races import run_concurrently
from tests.support.factories import (
    FAILED,
    NOW,
    WORKER,
    attempts_of,
    claimed_job,
    job_row,
    job_with_expired_lease,
    make_report,
    now_plus,
    settle_reports,
    snapshot_tables,
)
from tests.worker.support import (
    attempt_history,
    enqueue,
    reload_job,
    run_worker,
)

pytestmark = [pytest.mark.guarantee("G5"), pytest.mark.django_db(transaction=True)]


class Crash(Exception):
    """What a failpoint raises."""


@pytest.fixture
def crash_at_failpoints():
    """Let whoever passes one of these points fail there."""

    def raise_it():
        raise Crash

    def arm(*points):
        for point in points:
            failpoint.arm(point, raise_it)

    yield arm
    failpoint.disarm()


def snapshot_database():
    return snapshot_tables(), list(Tag.objects.order_by("pk").values())


def test_settle_writes_state_output_progress_attempt_and_tags():
    job = claimed_job()

    assert settle_reports(
        make_report(job, Succeeded('"done"'), tags=(("shop", "north"),), progress='{"done":9}')
    ) == [SettleVerdict.APPLIED]
    done, [attempt] = job_row(job), attempts_of(job)

    assert (done.state, done.output, done.progress) == (JobState.SUCCEEDED, "done", {"done": 9})
    assert (done.worker, done.lease_expires_at, done.finished_at) == ("", None, NOW)
    assert (attempt.number, attempt.worker, attempt.outcome) == (1, WORKER, "succeeded")
    assert (attempt.started_at, attempt.finished_at) == (now_plus(1), NOW)
    assert [str(tag) for tag in Tag.objects.filter(job_id=job.job_id)] == ["shop=north"]


@pytest.mark.parametrize("outcome", [Succeeded("1"), FAILED], ids=["success", "failure"])
def test_conflicting_attempt_row_changes_no_outcome_in_a_batch(outcome):
    """The limit of G5: the outcome stands, without a second row in the history."""
    first, second = claimed_job(), claimed_job()
    Attempt.objects.create(job_id=first.job_id, number=1, worker="by hand", finished_at=NOW, outcome="failed")

    assert settle_reports(make_report(first, outcome), make_report(second, outcome)) == [
        SettleVerdict.APPLIED,
        SettleVerdict.APPLIED,
    ]
    assert [attempt.worker for attempt in attempts_of(first)] == ["by hand"]
    assert [attempt.worker for attempt in attempts_of(second)] == [WORKER]
    assert job_row(first).lease_expires_at is None
    assert job_row(first).state == job_row(second).state


@pytest.mark.parametrize("point", ["settle: rows written", "settle: history written", "settle: tags written"])
def test_a_settle_that_fails_between_two_writes_wrote_nothing(crash_at_failpoints, point):
    """Where it is one statement, there is no "between", and it is simply done."""
    job = claimed_job()
    before = snapshot_database()
    crash_at_failpoints(point)
    try:
        settle_reports(make_report(job, tags=(("shop", "north"),)))
    except Crash:
        assert snapshot_database() == before
    else:
        assert len(attempts_of(job)) == Tag.objects.count() == 1

    failpoint.disarm()
    settle_reports(make_report(job, tags=(("shop", "north"),)))
    assert (job_row(job).state, len(attempts_of(job)), Tag.objects.count()) == (JobState.SUCCEEDED, 1, 1)


@pytest.mark.parametrize("point", ["expire: rows written", "expire: history written"])
def test_a_sweep_that_fails_between_two_writes_wrote_nothing(crash_at_failpoints, point):
    job = job_with_expired_lease()
    before = snapshot_database()
    crash_at_failpoints(point)

    with pytest.raises(Crash):
        expire(jitter=lambda: 0.0, using="default", now=NOW)

    assert snapshot_database() == before
    failpoint.disarm()
    expire(jitter=lambda: 0.0, using="default", now=NOW)
    assert [attempt.outcome for attempt in attempts_of(job)] == ["abandoned"]


def test_repeated_report_writes_its_attempt_and_tags_once():
    """A worker repeats what got no answer; only one attempt row and one set of tags come of it."""
    job = claimed_job()
    sent = make_report(job, tags=(("", "paid"),), sent_before=True)
    verdicts = run_concurrently(
        lambda: settle_reports(sent), lambda: settle_reports(sent), lambda: settle_reports(sent)
    )
    verdicts += [settle_reports(sent)]

    assert (len(attempts_of(job)), Tag.objects.count()) == (1, 1)
    assert set(map(tuple, verdicts)) <= {(SettleVerdict.APPLIED,), (SettleVerdict.LOCKED,)}


def test_each_attempt_number_has_at_most_one_row():
    job = claimed_job()
    settle_reports(make_report(job))

    with pytest.raises(Exception, match=r"(?i)unique|duplicate"):
        Attempt.objects.create(job_id=job.job_id, number=1, worker=WORKER, finished_at=NOW, outcome="failed")


@pytest.mark.slow
def test_worker_killed_in_its_handler_records_no_outcome(tmp_path):
    job = enqueue("kill_own_process", tmp_path / "journal", max_attempts=1)
    assert run_worker().code == -signal.SIGKILL
    assert os.path.exists(tmp_path / "journal")

    assert (reload_job(job).job_state, reload_job(job).output, attempt_history(job)) == (
        JobState.RUNNING,
        None,
        [],
    )
