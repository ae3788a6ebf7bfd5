"""Runs one attempt as a worker does, but in the test's thread and connection, without randomness."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime, timedelta

from django_backwave import conf
from django_backwave.client import hooks
from django_backwave.client.context import StopSwitch
from django_backwave.client.jobs import BackWaveTask
from django_backwave.core.driver.held_attempts import TIMEOUT_GRACE
from django_backwave.core.outcome import Outcome, timed_out
from django_backwave.core.protocol import Renewal, Report, StopReason
from django_backwave.core.work import Claimed
from django_backwave.exceptions import Stopped
from django_backwave.features.steps.step_runner import StepRunner
from django_backwave.store.database import clock as store_clock
from django_backwave.store.running.heartbeat import renew
from django_backwave.testing import clock
from django_backwave.worker import clock as worker_clock
from django_backwave.worker.running.execution import Execution
from django_backwave.worker.running.state import AttemptSteps, Deadline, Handler, Host

#: While the virtual clock moves, a lease is renewed each time this fraction of it has passed.
BEAT_AFTER = 0.5


class Attempt(Execution):
    """An attempt that runs in the test's own thread.

    If the handler advances the virtual clock, the attempt gets the heartbeats that a worker would have sent.
    """

    def __init__(
        self, job: Claimed, worker: str, *, using: str, began: Callable[[Execution], object], replays: bool
    ) -> None:
        # A frozen clock keeps the switch from expiring the lease. Simulated heartbeats report a lost lease.
        switch = StopSwitch(lease_ends=1.0, clock=lambda: 0.0)
        host = Host(worker, using, around=hooks.around())
        super().__init__(job, Handler.of(job.name), host, switch, worker_clock.monotonic(), began)
        self._replays = replays
        self._began_at: datetime | None = None
        self._beats: list[datetime] = []
        self.caught: list[BaseException] = []  # the errors of steps whose StepFailed the handler has caught

    def in_virtual_time(self) -> AbstractContextManager[None]:
        """Return a context in which each move of the virtual clock, if any, triggers heartbeats."""
        virtual = clock.current()
        return nullcontext() if virtual is None else virtual.watched(self._moved)

    def final(self, report: Report) -> Report:
        """Return the report that a worker would make. Call it after rolling back any open transaction."""
        # Repeat the renewals, because a rollback undoes those that were made inside the transaction.
        for at in self._beats:
            self._renew(at)
        if report.settled or not self._is_over(TIMEOUT_GRACE):
            return report
        outcome = timed_out(self.deadline.timeout, still_running=True)
        self.overdue = report._replace(outcome=outcome, tags=(), progress=None)
        return self.overdue

    @property
    def started_after(self) -> float | None:
        """Seconds from the claim to the handler's start. Always zero under a virtual clock."""
        if self.started_at is None or clock.current() is None:
            return super().started_after
        return 0.0

    def now(self) -> datetime:
        """Return the virtual time, if any, without a database query, which a coroutine could not make."""
        return super().now() if clock.current() is None else store_clock.read(self.using)

    def time_step(self, seconds: float | None) -> None:
        """Set a step's deadline by the virtual clock."""
        if not self.switch.was_requested(StopReason.TIMEOUT):
            now = (self.started_at or 0.0) + self._ran_for()
            self.step_deadline = None if seconds is None else Deadline(seconds, now + seconds)

    def before_mark(self) -> None:
        """Raise Stopped before recording a step, if a worker would already have timed the handler out."""
        if self._is_over(TIMEOUT_GRACE):
            raise Stopped(StopReason.TIMEOUT)

    def _is_over(self, grace: float = 0.0) -> bool:
        # Allow half a microsecond for rounding errors. The virtual clock's smallest step is one microsecond.
        return (self.started_at or 0.0) + self._ran_for() > self.deadline.ends_at + grace - 5e-7

    def _report(self, outcome: Outcome, *, settled: bool = False) -> Report:
        # Without jitter the backoff is always the longest, so a test knows how far to advance the clock.
        return super()._report(outcome, settled=settled)._replace(jitter=0.0)

    def _new_steps(self, task: BackWaveTask) -> AttemptSteps:
        if isinstance(steps := super()._new_steps(task), StepRunner):
            steps.replays = self._replays
        return steps

    def _ended(self, outcome: Outcome) -> Report:
        self.caught = self.steps.caught if isinstance(self.steps, StepRunner) else []
        return super()._ended(outcome)

    def _begin(self) -> None:
        virtual = clock.current()
        self._began_at = None if virtual is None else virtual.utc_now(self.using)
        super()._begin()

    # Virtual time.

    def _moved(self, before: datetime, now: datetime) -> None:
        step = timedelta(seconds=self._lease * BEAT_AFTER)
        while before < now:
            before = min(before + step, now)
            self._beats.append(before)
            self._learn(self._renew(before))

    def _renew(self, at: datetime) -> Renewal:
        key = self.job.key
        held = {key: self._began_at}
        return renew(held, worker=self.host.worker, lease=self._lease, using=self.using, now=at)[key]

    def _learn(self, renewal: Renewal) -> None:
        if renewal is Renewal.CANCEL_REQUESTED:
            self.request_stop(StopReason.CANCEL)
        elif renewal is Renewal.LOST:
            self.request_stop(StopReason.LEASE_LOST)
        if self._is_over():
            self.request_stop(StopReason.TIMEOUT)

    def _ran_for(self) -> float:
        virtual = clock.current()
        if virtual is None or self._began_at is None:
            return 0.0
        return (virtual.utc_now(self.using) - self._began_at).total_seconds()

    @property
    def _lease(self) -> float:
        own = self.job.lease_seconds
        return conf.seconds("LEASE") if own is None else own
