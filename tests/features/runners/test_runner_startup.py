"""Jobs that wait for a runner's start, and starts that fail. Stand-ins take the place of the processes."""

from __future__ import annotations

import math
from functools import partial
from unittest.mock import Mock

import pytest

from django_backwave import job
from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core.outcome import RETURNED_NONE, SLOW_RUNNER_CAUSE, Released, Unroutable, decide
from django_backwave.core.states import JobState
from django_backwave.features.runners import batches, messages, pool
from django_backwave.features.runners.parent_execution import ParentExecution
from django_backwave.features.runners.pool import RunnerPool, RunnerRecycleLimits
from django_backwave.features.runners.runner import LaunchConfig
from django_backwave.worker import clock
from django_backwave.worker.database import sessions
from django_backwave.worker.running.state import ResolvedHandler, SharedAttemptSettings
from tests.core.driver_harness import make_claimed
from tests.support.processes import wait_until


@job(process=True)
def do_nothing_in_runner():
    pass


class FakeHost:
    """Has the time, and decides what becomes of the runners that are started."""

    def __init__(self):
        self.now = 1000.0
        self.start_takes = 2.0
        self.start = "works"  # or "fails", or "hangs"
        self.kills_at_job = False
        self.started = []
        self.during_start = lambda: None


class FakeRunner:
    """A runner without a process. Its handlers succeed at once."""

    pid, size, initial_size, jobs, holds_write_lock, started_at = 1, 100, 0, 0, False, 0.0
    is_fork = is_closed = False

    def __init__(self, machine):
        machine.started.append(self)
        self._machine, self._messages = machine, [messages.Ready()]
        self._hangs = machine.start == "hangs"
        self.has_ended = self.is_gone = machine.start == "fails"
        self.page = self.channel = self.tickets = self

    def receive(self, _timeout=None):
        if self._hangs:
            self._machine.during_start()
        if self.is_gone or self._hangs or not self._messages:
            return None
        if isinstance(self._messages[0], messages.Ready):
            self._machine.now += self._machine.start_takes
            self._machine.during_start()
        return self._messages.pop(0)

    def send(self, _order):
        self.is_gone = self._machine.kills_at_job
        if not self.is_gone:
            self.started_at = max(self._machine.now, math.nextafter(self.started_at, math.inf))
            self._messages.append(messages.AttemptEnded(self.started_at, self.started_at))

    def disconnect_if_needed(self):
        pass

    def describe_end(self, **_):
        return "died of signal SIGKILL, perhaps because the system ran out of memory"

    def kill(self):
        self.has_ended = self.is_gone = True

    def stack(self):
        return ""

    def _nothing(self, *_):
        return None

    request_exit = kill
    close = write_stop_switch = read_progress = _nothing


@pytest.fixture
def fake_host(monkeypatch):
    machine = FakeHost()
    monkeypatch.setattr(clock, "monotonic", lambda: machine.now)
    monkeypatch.setattr(pool, "Runner", lambda _launch: FakeRunner(machine))
    monkeypatch.setattr(sessions, "get_pooler_info", lambda _using: None)  # it would ask PostgreSQL
    return machine


def make_runner_pool(**lifetime):
    return RunnerPool(LaunchConfig([], {}, None), RunnerRecycleLimits(**lifetime))


def new_execution(runners, *, paused=False, **changes):
    switch = StopSwitch(lease_ends=math.inf, clock=clock.monotonic)
    job = make_claimed(name=do_nothing_in_runner.job_name, **changes)
    arguments = (
        job,
        ResolvedHandler(do_nothing_in_runner),
        SharedAttemptSettings("worker", "default"),
        switch,
        clock.monotonic(),
    )
    alone = partial(batches.run_batch, Mock(reserve=Mock(return_value=[])))
    return ParentExecution(runners, alone, lambda _: paused, *arguments)


def run_attempt(runners, **changes):
    """Run an attempt that has just been claimed, and return its report."""
    return new_execution(runners, **changes).run()


def test_runner_death_before_the_handler_starts_makes_the_attempt_unroutable(fake_host):
    fake_host.kills_at_job = True

    assert run_attempt(make_runner_pool()).outcome == Unroutable(
        "the handler had not begun when its runner died of signal SIGKILL, perhaps because the system ran "
        "out of memory"
    )


@pytest.mark.parametrize("why", [{"expires_in": 1.9}, {"spacing": 19.0}, {"paused": True}], ids=str)
@pytest.mark.parametrize("lifetime", [{}, {"jobs": 1}, {"size": 1}], ids=str)
def test_job_expired_paused_or_late_after_runner_startup_is_released_and_runner_reused(
    fake_host, why, lifetime
):
    runners = make_runner_pool(**lifetime)

    assert run_attempt(runners, **why).withdrawn
    assert run_attempt(runners, expires_in=0.001, spacing=0.001).outcome == RETURNED_NONE
    assert len(fake_host.started) == 1


@pytest.mark.usefixtures("fake_host")
def test_rate_limited_job_runs_anyway_after_five_releases_for_slow_runner_startup(caplog):
    runners, went_back = make_runner_pool(), []
    for attempt in range(10, 17):  # it has been snoozed before
        went_back.append(run_attempt(runners, spacing=1.0, attempt=attempt).withdrawn)
        runners.maintain(all_idle=True)

    assert went_back == [True, True, True, True, True, False, True]
    assert caplog.text.count("action=out_of_pace") == 1


@pytest.mark.parametrize("changes", [{}, {"expires_in": 2.1}, {"spacing": 21.0}], ids=str)
@pytest.mark.usefixtures("fake_host")
def test_job_still_on_time_after_runner_startup_runs(changes):
    assert run_attempt(make_runner_pool(), **changes).outcome == RETURNED_NONE


@pytest.mark.parametrize(
    ("start_takes", "unroutable_for", "causes"),
    [(2.0, None, [None, None]), (2.0, 9.0, [None, ""]), (3.0, None, [SLOW_RUNNER_CAUSE, ""])],
)
def test_slow_runner_startup_sets_the_jobs_cause_and_clears_it_afterwards(
    fake_host, start_takes, unroutable_for, causes
):
    execution, seen = new_execution(make_runner_pool(), unroutable_for=unroutable_for), []
    fake_host.start_takes, fake_host.during_start = start_takes, lambda: seen.append(execution.cause_to_write)

    execution.run()

    assert [*seen, execution.cause_to_write] == causes


def test_reused_runner_that_hangs_before_the_handler_is_reported_and_killed(fake_host):
    runners, seen = make_runner_pool(), []
    run_attempt(runners)
    [runner], execution, began = fake_host.started, new_execution(runners), fake_host.now
    runner._hangs, runner.send, runner.request_stack_dump = True, print, lambda: None

    def a_second_passes():
        seen.append(execution.cause_to_write)
        fake_host.now += 1

    fake_host.during_start = a_second_passes

    report = execution.run()

    assert seen[:4] == [None, None, None, SLOW_RUNNER_CAUSE]
    assert report.outcome == Unroutable("the handler had not begun when its runner hung, and was killed")
    assert (runner.has_ended, fake_host.now - began) == (True, 31)  # one more look after the kill


def test_shutdown_releases_a_job_waiting_for_runner_startup(fake_host):
    execution = new_execution(make_runner_pool())
    fake_host.start, fake_host.during_start = "hangs", execution.notify_shutdown

    report = execution.run()

    assert (report.outcome, report.started_after) == (Released(), None)
    assert fake_host.started[0].has_ended


def test_failed_runner_startup_does_not_quarantine_the_job(fake_host):
    fake_host.start = "fails"

    report = run_attempt(make_runner_pool(), unroutable_for=7200.0)

    decision = decide(report.outcome, report.job, jitter=0.0, unroutable_grace=3600.0)
    assert (decision.state, decision.unroutable) == (JobState.READY, True)


def test_failed_runner_startup_is_retried_one_at_a_time_in_the_background(fake_host):
    runners, fake_host.start = make_runner_pool(), "fails"
    run_attempt(runners)
    runners.maintain()
    assert (runners.is_unavailable, len(fake_host.started)) == (True, 1)

    fake_host.start = "hangs"
    fake_host.now += 1.0
    try:
        runners.maintain()
        wait_until(lambda: len(fake_host.started) == 2)
        runners.maintain()
        assert run_attempt(runners).withdrawn
    finally:
        runners.close()

    assert [each.has_ended for each in fake_host.started] == [True, True]


def test_runner_from_a_successful_startup_retry_gets_the_next_job(fake_host):
    runners, fake_host.start = make_runner_pool(), "fails"
    run_attempt(runners)

    fake_host.start = "works"
    fake_host.now += 1.0
    runners.maintain()
    wait_until(lambda: runners._idle)

    assert (runners.is_unavailable, run_attempt(runners).outcome, len(fake_host.started)) == (
        False,
        RETURNED_NONE,
        2,
    )


def test_existing_runner_keeps_taking_jobs_while_new_ones_fail_to_start(fake_host):
    runners = make_runner_pool()
    busy = runners.take(limit=None, wanted=lambda: True)
    fake_host.start = "fails"
    run_attempt(runners)

    runners.give_back(busy)

    assert (runners.is_unavailable, run_attempt(runners).outcome) == (False, RETURNED_NONE)
