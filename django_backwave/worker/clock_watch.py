"""Notices that the database's clock may have been ahead, and then has ``store/maintenance/clock_rewind.py`` correct the rows.

That reads all pending jobs, so it happens only after a sign: the clock has gone back since the last sweep, or
the worker has not watched it for a while, as before its start and during an outage.
"""

import logging
import math
from datetime import datetime

from django_backwave.store.maintenance.clock_rewind import Rewinder
from django_backwave.worker import clock
from django_backwave.worker.runtime import Runtime

#: Seconds without a sweep in which the clock could have gone ahead and back unseen.
UNWATCHED_AFTER = 30.0

#: Seconds between two slices, and between two walks.
NEXT_SLICE, NEXT_WALK = 6.0, 60.0

#: Seconds for which walks are repeated once the clock is known to have gone back. A walk misses rows that are
#: locked, or not committed yet.
REPEAT_FOR = 900.0


class ClockWatch:
    """Belongs to the poller, which calls both methods in each sweep."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime, self._rewinder = runtime, Rewinder(runtime.options.lease)
        self._last: datetime | None = None  # the database's time at the last sweep
        self._seen_at = self._next_at = self._repeats_until = -math.inf
        self._needs_walk = False

    @property
    def is_under_way(self) -> bool:
        """Whether a walk has slices left."""
        return self._rewinder.is_under_way

    def saw(self, at: datetime) -> None:
        """Take the database's time."""
        now = clock.monotonic()
        if self._last is not None and at < self._last:
            self._next_at, self._repeats_until = -math.inf, now + REPEAT_FOR
        self._needs_walk |= now - self._seen_at >= UNWATCHED_AFTER or now < self._repeats_until
        self._last, self._seen_at = at, now

    def rewind(self) -> bool:
        """Correct the next slice if that is due, and return whether it had any row to correct."""
        runtime, now, begins = self._runtime, clock.monotonic(), not self.is_under_way
        if now < self._next_at or (begins and not self._needs_walk):
            return False
        self._next_at = now + NEXT_WALK  # also if it fails, so that other sweeps go through
        count = self._rewinder.step(using=runtime.using)
        self._needs_walk &= not begins
        if self.is_under_way:
            self._next_at = clock.monotonic() + (0.0 if runtime.options.drain else NEXT_SLICE)
        if count:
            self._repeats_until = now + REPEAT_FOR
            runtime.reporter.log(
                logging.WARNING,
                "action=instants_rewound count=%s: the database's clock has gone back, so their waits count "
                "from now",
                count,
            )
        return bool(count)
