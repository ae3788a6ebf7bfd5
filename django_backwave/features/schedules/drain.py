"""Decides when the scheduler of a worker with ``--drain --schedules`` has done its work.

It enqueues what was due at its start, and then stops. Otherwise a schedule whose job takes longer than its
interval would keep the drain from ever ending.
"""

import logging
import math

from django_backwave.features.schedules.builds_in_progress import BUILD_TIMEOUT_SECONDS
from django_backwave.worker import clock
from django_backwave.worker.processes.child import SupervisorChannel
from django_backwave.worker.reporting.reporter import Reporter

#: How long a drain retries after a lock or an error. By then a hook that hangs has been reported as such.
MAX_RETRY_SECONDS = BUILD_TIMEOUT_SECONDS + 5.0


class DrainCatchUp:
    """The scheduler's progress in a drain. The scheduler's thread writes it, and other threads read it."""

    def __init__(self, reporter: Reporter, supervisor: SupervisorChannel | None) -> None:
        self._reporter = reporter
        self._supervisor = supervisor
        self._give_up_at = math.inf
        self.has_ended = self.has_given_up = False

    def record_poll(self, *, has_caught_up: bool, must_wait: bool) -> None:
        """Record a poll's result. ``must_wait`` says that the scheduler can do nothing more right now."""
        if has_caught_up:
            if self._supervisor is not None:
                self._supervisor.send_schedules_done()
            self.has_ended = True
        elif clock.monotonic() >= self._give_up_at:
            self._reporter.log(
                logging.ERROR,
                "action=drain_incomplete: a lock or a database error has kept the worker from enqueueing "
                "all due schedules. Drain again",
            )
            self.has_given_up = self.has_ended = True
        elif must_wait:
            self._give_up_at = min(self._give_up_at, clock.monotonic() + MAX_RETRY_SECONDS)
