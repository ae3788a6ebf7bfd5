"""Worker processes that claim quick jobs ahead of their slots: what that costs, and who gets them back."""

from __future__ import annotations

import re
import signal
from contextlib import contextmanager

import pytest

from django_backwave import operations
from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Job
from tests.support.factories import ready_job
from tests.support.processes import read_journal, wait_until
from tests.worker.support import (
    HANDLERS,
    end_lease,
    enqueue_many,
    run_worker,
    worker,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.only_on("sqlite", "postgres"),
]

SLOTS = 2
FEW = ("--concurrency", str(SLOTS), "--poll", "0.1")


def prefetching_worker(*arguments, hand_back_after=300.0, **environment):
    """Run a worker that prefetches on slow machines too, and by default hands nothing back during a test."""
    overrides = {
        "django_backwave.core.driver.prefetch.START_WITHIN_SECONDS": 10.0,
        "django_backwave.core.driver.driver.MAX_PREFETCH_WAIT_SECONDS": hand_back_after,
    }
    return worker(*arguments, overrides=overrides, **environment)


class PrefetchWorkload:
    """Quick jobs, by which a worker learns that it may claim ahead; and behind them some that hold on."""

    def __init__(self, folder, count=10):
        self.folder = folder
        self.folder.mkdir()
        self.quick = enqueue_many(
            "write_to_journal", [(folder / "quick", str(number)) for number in range(300)]
        )
        self.holding = enqueue_many("wait_for_go_file", [(folder,)] * count)

    def rows(self):
        return list(Job.objects.filter(pk__in=self.holding).order_by("pk"))

    def states(self):
        return [row.job_state for row in self.rows()]

    @property
    def started(self):
        return [line for line in read_journal(self.folder / "journal") if line.startswith("started")]

    def wait_until_held(self):
        """Wait until all slots hold on, and more has been claimed ahead."""
        wait_until(lambda: len(self.started) == SLOTS, what=lambda: self.started)
        wait_until(lambda: len(self.running()) > SLOTS, what=lambda: self.states())

    def running(self):
        return [row for row in self.rows() if row.job_state is JobState.RUNNING]

    def wait_until_handed_back(self):
        """Wait until nothing is held but what runs. Otherwise the worker would keep it for five minutes."""
        wait_until(lambda: len(self.running()) == SLOTS, what=lambda: self.states())

    def go(self):
        (self.folder / "go").touch()


@contextmanager
def worker_with_prefetched_jobs(crowd, arguments=FEW, run=prefetching_worker):
    """Run a worker until it has all slots full, and more in its hands."""
    with run(*arguments) as process:
        crowd.wait_until_held()
        yield process


def assert_jobs_ready_again(rows):
    """Assert that jobs are READY as if nobody had ever claimed them, but for the attempts' numbers."""
    assert {row.job_state for row in rows} == {JobState.READY}
    assert {(row.failures, row.worker, row.lease_expires_at, row.started_at) for row in rows} == {
        (0, "", None, None)
    }
    assert not Attempt.objects.filter(job_id__in=[row.pk for row in rows]).exists()


def test_quick_jobs_are_claimed_ahead_and_all_of_them_run_once(tmp_path):
    crowd = PrefetchWorkload(tmp_path / "jobs")
    with worker_with_prefetched_jobs(crowd) as process:
        crowd.go()
        wait_until(lambda: set(crowd.states()) == {JobState.SUCCEEDED}, what=crowd.states)
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert crowd.started == ["started 1"] * 10
    assert sorted(read_journal(crowd.folder / "quick"), key=int) == [str(number) for number in range(300)]
    assert {row.failures for row in crowd.rows()} == {0}


def test_kill_adds_one_failure_to_prefetched_jobs_and_last_attempts_are_not_prefetched(tmp_path):
    """G6: who has only one try is not claimed before there is a slot for it."""
    crowd = PrefetchWorkload(tmp_path / "jobs", count=0)
    file = crowd.folder / "last"
    last, crowd.holding = [], []
    for number in range(10):  # one after the other in the queue
        crowd.holding += enqueue_many("wait_for_go_file", [(crowd.folder,)])
        last.append(_enqueue_single_attempt_job(file, str(number)))
    with worker_with_prefetched_jobs(crowd) as killed:
        wait_until(lambda: _count_succeeded(last) == len(read_journal(file)))  # what has ended is written
        killed.send(signal.SIGKILL)
        assert killed.wait() == -signal.SIGKILL
    ahead = crowd.running()
    begun = set(read_journal(file))
    unbegun = [job for number, job in enumerate(last) if str(number) not in begun]
    assert unbegun, "the slots were full before"
    assert [(row.job_state, row.attempt) for row in _fetch_jobs(unbegun)] == [(JobState.READY, 0)] * len(
        unbegun
    )

    for row in ahead:
        end_lease(row)
    crowd.go()
    assert run_worker("--drain").code == 0

    rows = {row.pk: row for row in crowd.rows()}
    assert {row.job_state for row in rows.values()} == {JobState.SUCCEEDED}
    assert {rows[row.pk].failures for row in ahead} == {1}
    assert {row.failures for row in rows.values() if row.pk not in {one.pk for one in ahead}} <= {0}
    assert {(row.job_state, row.attempt) for row in _fetch_jobs(last)} == {(JobState.SUCCEEDED, 1)}
    assert sorted(read_journal(file), key=int) == [str(number) for number in range(10)]


def _enqueue_single_attempt_job(file, line):
    payload = f'{{"args":["{file}","{line}"],"kwargs":{{}}}}'
    return ready_job(now=None, name=f"{HANDLERS}.write_to_journal", payload=payload, max_attempts=1).pk


def _count_succeeded(ids):
    return sum(row.job_state is JobState.SUCCEEDED for row in _fetch_jobs(ids))


def _fetch_jobs(ids):
    return list(Job.objects.filter(pk__in=ids).order_by("pk"))


def test_prefetched_jobs_behind_a_slow_handler_are_released_to_another_worker(tmp_path):
    """And it costs nobody a failure. The slow worker does not take it a second time."""
    crowd = PrefetchWorkload(tmp_path / "jobs", count=SLOTS)
    behind = enqueue_many(
        "write_to_journal", [(crowd.folder / "behind", str(number)) for number in range(20)]
    )
    with prefetching_worker(*FEW, hand_back_after=0.25) as slow:
        wait_until(lambda: len(crowd.started) == SLOTS)
        wait_until(lambda: any(row.attempt for row in _fetch_jobs(behind)), what="a claim ahead")
        wait_until(lambda: {row.job_state for row in _fetch_jobs(behind)} == {JobState.READY})
        assert_jobs_ready_again(_fetch_jobs(behind))
        attempts = {row.pk: row.attempt for row in _fetch_jobs(behind)}

        with worker(*FEW):
            wait_until(lambda: {row.job_state for row in _fetch_jobs(behind)} == {JobState.SUCCEEDED})

        assert set(crowd.states()) == {JobState.RUNNING}
        assert not slow.lines_with("outcome=stale")
        crowd.go()
        wait_until(lambda: set(crowd.states()) == {JobState.SUCCEEDED})

    assert {row.failures for row in _fetch_jobs(behind)} == {0}
    # The other may have handed some back, too, where the machine was slow; the slow one ran none of them.
    assert all(row.attempt > attempts[row.pk] for row in _fetch_jobs(behind))
    [other] = set(Attempt.objects.filter(job__in=behind).values_list("worker", flat=True))
    [mine] = set(Attempt.objects.filter(job__in=crowd.holding).values_list("worker", flat=True))
    assert other != mine
    assert len(read_journal(crowd.folder / "behind")) == 20


def test_shutdown_releases_prefetched_jobs_and_lets_running_ones_finish(tmp_path):
    """G11."""
    crowd = PrefetchWorkload(tmp_path / "jobs")
    with worker_with_prefetched_jobs(crowd) as process:
        process.send(signal.SIGTERM)
        crowd.wait_until_handed_back()

        assert process.running
        running = {row.pk for row in crowd.running()}
        waiting = [row for row in crowd.rows() if row.pk not in running]
        assert_jobs_ready_again(waiting)
        assert any(row.attempt for row in waiting)
        crowd.go()
        assert process.wait() == 0

    assert len(crowd.started) == SLOTS
    assert {row.job_state for row in crowd.rows() if row.pk in running} == {JobState.SUCCEEDED}
    assert process.lines_with("action=worker_stopped", "stuck=0")


@pytest.mark.parametrize(
    "what", [{"queue": "default"}, {"name": f"{HANDLERS}.wait_for_go_file"}], ids=["queue", "name"]
)
def test_pause_releases_prefetched_jobs_and_lets_running_ones_finish(tmp_path, what):
    crowd = PrefetchWorkload(tmp_path / "jobs")
    with worker_with_prefetched_jobs(crowd) as process:
        operations.pause(**what, actor="7 anna")
        process.wait_for("action=pauses_changed")
        crowd.wait_until_handed_back()

        running = {row.pk for row in crowd.running()}
        waiting = [row for row in crowd.rows() if row.pk not in running]
        assert_jobs_ready_again(waiting)
        crowd.go()
        wait_until(lambda: not crowd.running())
        assert {row.job_state for row in crowd.rows() if row.pk in running} == {JobState.SUCCEEDED}
        assert_jobs_ready_again([row for row in crowd.rows() if row.pk not in running])

        operations.resume(**what)
        wait_until(lambda: set(crowd.states()) == {JobState.SUCCEEDED}, what=crowd.states)

    assert {row.failures for row in crowd.rows()} == {0}


def test_released_prefetched_job_still_starts_as_attempt_1():
    enqueue_many("report_attempt_number", [(1.0 if number in (300, 301) else 0,) for number in range(600)])

    process = run_worker("--drain", *FEW)

    assert Job.objects.filter(attempt__gt=1).exists(), "nothing was handed back"
    assert [row.output for row in Job.objects.all()] == [[1, 1]] * 600
    assert set(re.findall(r" attempt=(\d+) ", str(process))) == {"1"}
