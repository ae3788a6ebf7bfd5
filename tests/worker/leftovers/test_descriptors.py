"""A leak of file descriptors is repaired or reported, and a passing shortage ends nothing."""

from unittest import mock

import pytest

from django_backwave.core.states import JobState
from django_backwave.worker.leftovers import descriptors
from tests.worker.leftovers.support import (
    HANDLERS,
    WITH_WORKERS,
    HeldJob,
    enqueue,
    perform,
    run_failing_job,
    wait_for_end,
    wait_for_output,
    wait_for_touches,
    worker,
)
from tests.worker.support import reload_job, run_worker

pytestmark = [*WITH_WORKERS]

LEAKED = "action=descriptors_leaked"


@pytest.mark.parametrize(
    ("leak", "place"),
    [("leak_descriptors", "thread"), ("leak_descriptors", "async"), ("leak_every_descriptor", "thread")],
)
def test_supervised_worker_is_replaced_once_a_leak_has_failed_a_job(leak, place):
    with worker("--processes", "1") as process:
        leaking = perform(leak, place=place)
        run_failing_job("open_many_files")

        process.wait_for("action=child_ended", "recycled=True")
        assert perform("open_many_files") != leaking
        assert len(process.lines_with(LEAKED, "process=worker")) == 1


def test_drain_goes_on_in_a_new_worker_after_a_leak():
    enqueue("leak_descriptors")
    jobs = [enqueue("fail_slowly_while_leaked") for _ in range(100)]

    process = run_worker("--drain", "--processes", "1", "--concurrency", "1", **HANDLERS)

    assert process.code == 0
    assert process.lines_with("action=child_ended", "recycled=True")
    wait_for_output(jobs[-1])


def test_runner_is_replaced_before_its_leak_fails_a_job():
    with worker() as process:
        leaking = perform("leak_descriptors", place="runner")

        assert perform("open_many_files", place="runner") != leaking
        process.wait_for(LEAKED, "process=runner", "leftovers.runner")


def test_runner_stays_if_the_garbage_collector_frees_its_descriptors():
    with worker():
        runner = perform("report_process_id", place="runner")
        perform("leave_descriptors_in_garbage", place="runner")

        assert perform("open_many_files", place="runner") == runner


#: With this, a slow machine can't end the hold before the worker has checked its descriptors.
ENDLESS_HOLD = {"django_backwave.worker.leftovers.descriptors.HOLD_JOBS_SECONDS": 600.0}


def test_worker_without_a_supervisor_leaves_its_backlog_and_exits_after_a_leak():
    enqueue("leak_descriptors")
    failing, *backlog = [enqueue("open_many_files") for _ in range(20)]

    with worker("--concurrency", "1", overrides=ENDLESS_HOLD) as process:
        assert process.wait() == 1

    assert process.lines_with(LEAKED, "exits")
    assert reload_job(failing).job_state is JobState.DEAD_LETTERED
    assert {reload_job(each).job_state for each in backlog} == {JobState.READY}


def test_long_job_that_hides_a_leak_does_not_cost_the_backlog(tmp_path):
    alive = tmp_path / "alive"
    overrides = {
        "django_backwave.worker.watchdog.TOUCH_INTERVAL_SECONDS": descriptors.HOLD_JOBS_SECONDS,
        "django_backwave.worker.leftovers.descriptors.MAX_SHORTAGE_SECONDS": 600.0,
    }
    with worker("--concurrency", "2", "--heartbeat-file", str(alive), overrides=overrides) as process:
        held = HeldJob(tmp_path / "held")
        perform("leak_descriptors")
        run_failing_job("open_many_files")
        backlog = [enqueue("open_many_files") for _ in range(5)]
        wait_for_touches(alive, 3)
        held.finish()
        assert process.wait() == 1

    assert {reload_job(each).job_state for each in backlog} == {JobState.READY}


def test_drain_outlasts_a_shortage_that_passes_after_a_failure():
    enqueue("fail_with_descriptors_in_variables")
    later = enqueue("open_many_files")
    overrides = ENDLESS_HOLD | {"django_backwave.worker.processes.memory.COLLECTION_PAUSE_FACTOR": 0}

    with worker("--drain", "--concurrency", "1", overrides=overrides) as process:
        assert process.wait() == 0

    assert reload_job(later).job_state is JobState.SUCCEEDED


@pytest.mark.parametrize("arguments", [[], ["--processes", "1"]], ids=["alone", "supervised"])
def test_worker_whose_jobs_all_succeed_is_neither_replaced_nor_unhealthy(arguments, tmp_path):
    with worker(*arguments, "--heartbeat-file", str(tmp_path / "alive")) as process:
        leaking = perform("leak_descriptors")
        wait_for_touches(tmp_path / "alive", 3)

        assert perform("report_process_id") == leaking
        assert not process.lines_with(LEAKED)


def test_worker_with_a_low_limit_is_healthy_after_a_failure_while_a_third_is_free(tmp_path):
    with worker("--heartbeat-file", str(tmp_path / "alive")) as process:
        perform("use_most_of_a_low_limit")
        run_failing_job()
        wait_for_touches(tmp_path / "alive", 4)

        assert not process.lines_with(LEAKED)


@pytest.mark.parametrize("arguments", [[], ["--processes", "1"]], ids=["alone", "supervised"])
def test_worker_goes_on_after_a_shortage_that_ends_with_its_job(arguments, tmp_path):
    with worker(*arguments, "--heartbeat-file", str(tmp_path / "alive")) as process:
        held = HeldJob(tmp_path / "held", "hold_descriptors_until_go_file")
        first = perform("report_process_id")
        run_failing_job("open_many_files")
        later = enqueue("open_many_files")
        wait_for_touches(tmp_path / "alive", 3)
        held.finish()
        wait_for_touches(tmp_path / "alive", 3)

        assert wait_for_output(later) == first
        assert not process.lines_with(LEAKED)


@pytest.mark.parametrize("action", ["leave_descriptors_in_garbage", "fail_with_descriptors_in_variables"])
def test_descriptors_that_only_garbage_holds_end_no_worker(action, tmp_path):
    overrides = {"django_backwave.worker.processes.memory.COLLECTION_PAUSE_FACTOR": 0}
    with worker("--processes", "1", "--heartbeat-file", str(tmp_path / "alive"), overrides=overrides):
        first = perform("report_process_id")
        wait_for_end(enqueue(action))
        run_failing_job()
        wait_for_touches(tmp_path / "alive", 3)

        assert perform("open_many_files") == first


class ShortProcess:
    """A detector in a process that is short of descriptors, with a clock and attempts that the test sets."""

    def __init__(self, monkeypatch, *, is_short_at_start=False):
        self.now, self.running, self.is_short = 0.0, set(), is_short_at_start
        monkeypatch.setattr(descriptors, "clock", mock.Mock(monotonic=lambda: self.now))
        monkeypatch.setattr(descriptors, "memory", mock.Mock())
        monkeypatch.setattr(descriptors.system, "lacks_descriptors", lambda _: self.is_short)
        self.detector = descriptors.LeakDetector(lambda: self.running)
        self.is_short = True

    def finds_leak(self, *, at, running, fails=True):
        self.now, self.running = at, set(running)
        if fails:
            self.detector.record_failure()
        return self.detector.check()


def test_worker_that_is_never_idle_has_a_leak_if_the_shortage_outlasts_the_running_attempts(monkeypatch):
    process = ShortProcess(monkeypatch)

    assert not process.finds_leak(at=0, running="ab")
    assert not process.finds_leak(at=10, running="bc")
    assert not process.finds_leak(at=20, running="cd")
    assert not process.finds_leak(at=30, running="de", fails=False)
    assert process.finds_leak(at=31, running="de")


def test_one_long_job_hides_a_leak_for_a_minute_at_most(monkeypatch):
    process = ShortProcess(monkeypatch)

    assert not process.finds_leak(at=0, running="a")
    assert not process.finds_leak(at=59, running="a")
    assert process.finds_leak(at=60, running="a")


def test_jobs_are_held_for_that_minute_unless_the_shortage_passes(monkeypatch):
    process = ShortProcess(monkeypatch)
    process.finds_leak(at=0, running="a")
    process.finds_leak(at=30, running="a")
    assert process.detector.holds_jobs_until == 60

    process.is_short = False
    process.finds_leak(at=31, running="a", fails=False)
    assert process.detector.holds_jobs_until < 31


def test_each_shortage_is_timed_from_its_own_start(monkeypatch):
    process = ShortProcess(monkeypatch)
    process.finds_leak(at=0, running="a")
    process.is_short = False
    process.finds_leak(at=1, running="a", fails=False)
    process.is_short = True

    assert not process.finds_leak(at=100, running="b")


def test_process_that_was_short_from_its_start_has_no_leak(monkeypatch):
    process = ShortProcess(monkeypatch, is_short_at_start=True)

    assert not process.finds_leak(at=0, running="")
    assert not process.finds_leak(at=100, running="")
