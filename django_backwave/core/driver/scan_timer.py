"""When to scan for queues with due jobs: soon after work, and ever more rarely while there is none."""

import math
from collections.abc import Callable, Collection

from django_backwave.core.protocol import Scanned

#: The first wait of an idle worker, in seconds; it doubles up to the poll interval.
EAGER = 0.025

#: Replaces ``EAGER`` while the worker claims from a stream, because each scan delays those claims.
BESIDE_STREAMS = 0.1

#: A busy worker rests between scans for ``SCAN_SHARE`` times as long as one took, up to ``SCAN_CAP`` seconds.
SCAN_SHARE, SCAN_CAP = 20, 10.0

#: The same for an idle worker, whose scans are slow beside a large enqueue that has not committed yet.
IDLE_SHARE, IDLE_CAP = 5, 0.5


class ScanTimer:
    """Decides when to scan next, and knows whether the latest scan is still up to date."""

    def __init__(self, now: float, *, poll: float, random: Callable[[], float]) -> None:
        """Start with a scan.

        ``poll``: an idle worker's longest wait in seconds, varied randomly by a quarter. A busy worker may
        wait up to ``SCAN_CAP`` seconds after a slow scan.
        """
        self._poll = poll
        self._random = random
        self._idle = 0  # scans in a row that found nothing due
        self._took = math.inf  # seconds of the latest scan
        self._notified: set[str] = set()  # queues with a notification that no claim has emptied since
        self._followed_at = -math.inf  # when a stream was claimed from last
        self._calm = False  # the worker has seen no work since the latest scan was sent
        self.fresh = False  # the same, and that scan has been answered: a drain may rely on it
        self.is_told = False  # the latest work came by a notification whose sender leaves none out
        self.scanning = False
        self.next_at = now

    def sent(self) -> None:
        """Record that a scan is under way."""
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
        if due and not busy:  # no notification has announced these
            self.is_told = False
        self._idle = 0 if due else self._idle + 1
        wait = min(self._poll, EAGER * 2.0 ** min(self._idle, 32))
        wait = self._poll if due else wait * (0.75 + 0.5 * self._random())
        # While an old snapshot is open, scans may be slow, and must not use up most of the worker's time.
        # That slows every scan, so the quicker of the last two counts: a single slow one only lacked CPU.
        took, before = event.now - event.sent_at, self._took
        self._took = took
        rest = (
            min(SCAN_SHARE * min(took, before), SCAN_CAP) if due or busy else min(IDLE_SHARE * took, IDLE_CAP)
        )
        soonest = min([wait, *(later for later in seconds.values() if later > 0)])
        self.next_at = event.now + max(rest, soonest)
        return due

    def by(self, at: float) -> None:
        """Scan at this time at the latest."""
        self.next_at = min(self.next_at, at)

    def soon(self, now: float) -> None:
        """Scan again in a moment."""
        self.by(now + self._moment(now))

    def _moment(self, now: float) -> float:
        return BESIDE_STREAMS if now - self._followed_at < EAGER else EAGER

    def followed(self, now: float) -> None:
        """Record that a stream is claimed from."""
        self._followed_at = now

    def saw_work(self, now: float, *, busy: bool) -> None:
        """Scan again soon, as more jobs may follow; unless those will send notifications."""
        self.fresh = self._calm = False
        if self.is_told:
            return
        self._idle = 0
        if not busy:
            self.soon(now)

    def notified(self, queue: str) -> None:
        """Record a notification for a queue, after which others may be left out."""
        self._notified.add(queue)

    def came_short(self, queue: str, now: float, *, busy: bool) -> None:
        """Record that a queue gave fewer jobs than a claim asked for.

        After such a notification, scan again soon.
        """
        if queue in self._notified:
            self._notified.discard(queue)
            self._idle = 0
            self.soon(now)
        if not busy:  # a job that has ended since the latest scan may have enqueued more
            self.by(now + (self._poll if self._calm or self.is_told else self._moment(now)))
