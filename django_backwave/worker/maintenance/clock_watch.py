"""Detects that the database's clock may have been ahead, and triggers the correction of stored timestamps.

``store/maintenance/clock_rewind.py`` corrects the rows. It reads all pending jobs, so it runs only when there
is a reason: the clock has gone back since the last sweep, or the worker has not checked the clock for a
while, as at startup or after an outage.
"""

import logging
import math
from datetime import datetime

from django_backwave.store.maintenance.clock_rewind import TimestampCorrector
from django_backwave.worker import clock
from django_backwave.worker.runtime import Runtime

#: After this long without a sweep, the clock could have jumped ahead and back unnoticed.
UNWATCHED_AFTER_SECONDS = 30.0

#: The pause between two batches of one scan.
BATCH_INTERVAL_SECONDS = 6.0

#: The pause between two full scans.
SCAN_INTERVAL_SECONDS = 60.0

#: After the clock has gone back, scans are repeated for this long, because a single scan misses rows that are
#: locked or not committed yet.
REPEAT_SCANS_SECONDS = 900.0


class ClockWatch:
    """Decides when to scan jobs for timestamps that were written while the database's clock was ahead."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime, self._rewinder = runtime, TimestampCorrector(runtime.options.lease)
        self._last: datetime | None = None  # the database's time at the last sweep
        self._seen_at = self._next_at = self._repeats_until = -math.inf
        self._needs_scan = False

    @property
    def is_under_way(self) -> bool:
        """Whether a scan has batches left."""
        return self._rewinder.is_under_way

    def record_database_time(self, at: datetime) -> None:
        """Record the database's current time, and request a scan if the clock may have gone back."""
        now = clock.monotonic()
        if self._last is not None and at < self._last:
            self._next_at, self._repeats_until = -math.inf, now + REPEAT_SCANS_SECONDS
        self._needs_scan |= now - self._seen_at >= UNWATCHED_AFTER_SECONDS or now < self._repeats_until
        self._last, self._seen_at = at, now

    def rewind_if_due(self) -> bool:
        """Correct the next batch of timestamps if a scan is due, and return whether any row was changed."""
        runtime, now, begins = self._runtime, clock.monotonic(), not self.is_under_way
        if now < self._next_at or (begins and not self._needs_scan):
            return False
        # Postpone the next scan before running the batch. If the batch raises, the next sweeps then skip it
        # instead of failing too.
        self._next_at = now + SCAN_INTERVAL_SECONDS
        count = self._rewinder.step(using=runtime.using)
        self._needs_scan &= not begins
        if self.is_under_way:
            self._next_at = clock.monotonic() + (0.0 if runtime.options.drain else BATCH_INTERVAL_SECONDS)
        if count:
            self._repeats_until = now + REPEAT_SCANS_SECONDS
            runtime.reporter.log(
                logging.WARNING,
                "action=instants_rewound count=%s: the database's clock has gone back, so their waits count "
                "from now",
                count,
            )
        return bool(count)
