"""Decides when to scan for queues with due jobs: soon after work, and less and less often while idle."""

import math
from collections.abc import Callable, Collection

from django_backwave.core.protocol import Scanned

#: The first wait of an idle worker, in seconds; it doubles up to the poll interval.
EAGER = 0.025

#: Replaces ``FIRST_WAIT_SECONDS`` while the worker claims from a stream, because scans delay those claims.
BESIDE_STREAMS = 0.1

#: Between scans, a busy worker rests for this multiple of a scan's duration, up to ``MAX_BUSY_REST`` seconds.
SCAN_SHARE = 20
SCAN_CAP = 10.0

#: The same for an idle worker, whose scans are slow while a large enqueue has not committed yet.
IDLE_SHARE = 5
IDLE_CAP = 0.5


class ScanTimer:
    """Decides when to scan next, and knows whether the latest scan is still up to date."""

    def __init__(self, now: float, *, poll: float, random: Callable[[], float]) -> None:
        """Schedule the first scan for ``now``.

        ``poll``: an idle worker's longest wait in seconds, varied randomly by a quarter. A busy worker may
        wait up to ``MAX_BUSY_REST`` seconds after a slow scan.
        """
        self._poll = poll
        self._random = random
        self._idle = 0  # consecutive scans that found nothing due
        self._took = math.inf
        self._notified: set[str] = set()  # notified queues that no claim has emptied since
        self._followed_at = -math.inf
        self._calm = False  # the worker has seen no work since the latest scan was sent
        self.fresh = False  # no work since the latest scan, which has been answered: a drain may rely on it
        self.is_told = False  # the latest work came with a notification whose sender notifies for every job
        self.scanning = False
        self.next_at = now

    def sent(self) -> None:
        """Record that a scan is in progress."""
        self.scanning = self._calm = True

    def failed(self) -> None:
        """Record that a scan was not answered."""
        self.scanning = False

    def answered(self, event: Scanned, *, closed: Collection[str], busy: bool) -> list[str]:
        """Return the queues with due jobs, and set the time of the next scan.

        ``closed``: the paused and excluded queues, which are ignored. ``busy``: the worker already knows of a
        queue with due jobs.
        """
        self.scanning = False
        self.fresh = self._calm
        seconds = {queue: seconds for queue, seconds in event.due.items() if queue not in closed}
        due = [queue for queue in seconds if seconds[queue] <= 0]
        if due and not busy:  # no notification has announced these jobs
            self.is_told = False
        self._idle = 0 if due else self._idle + 1
        wait = min(self._poll, EAGER * 2.0 ** min(self._idle, 32))
        wait = self._poll if due else wait * (0.75 + 0.5 * self._random())
        # While an old snapshot is open, scans may be slow, and must not use up most of the worker's time.
        # A snapshot slows every scan, so use the quicker of the last two: one slow scan only lacked CPU time.
        took, before = event.now - event.sent_at, self._took
        self._took = took
        rest = (
            min(SCAN_SHARE * min(took, before), SCAN_CAP) if due or busy else min(IDLE_SHARE * took, IDLE_CAP)
        )
        soonest = min([wait, *(later for later in seconds.values() if later > 0)])
        self.next_at = event.now + max(rest, soonest)
        return due

    def by(self, at: float) -> None:
        """Make sure that the next scan happens at ``at`` or earlier."""
        self.next_at = min(self.next_at, at)

    def soon(self, now: float) -> None:
        """Schedule the next scan after a short wait."""
        self.by(now + self._moment(now))

    def _moment(self, now: float) -> float:
        return BESIDE_STREAMS if now - self._followed_at < EAGER else EAGER

    def followed(self, now: float) -> None:
        """Record that the worker is claiming from a stream."""
        self._followed_at = now

    def saw_work(self, now: float, *, busy: bool) -> None:
        """Schedule a scan soon, because more jobs may follow, unless notifications will announce them."""
        self.fresh = self._calm = False
        if self.is_told:
            return
        self._idle = 0
        if not busy:
            self.soon(now)

    def notified(self, queue: str) -> None:
        """Record a notification for a queue whose sender may skip the notifications that would follow."""
        self._notified.add(queue)

    def came_short(self, queue: str, now: float, *, busy: bool) -> None:
        """Record that a queue returned fewer jobs than a claim asked for.

        If the queue's notifications may have been skipped since ``record_notification()``, scan again soon.
        """
        if queue in self._notified:
            self._notified.discard(queue)
            self._idle = 0
            self.soon(now)
        if not busy:  # a job that has ended since the latest scan may have enqueued more
            self.by(now + (self._poll if self._calm or self.is_told else self._moment(now)))
