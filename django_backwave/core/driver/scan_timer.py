"""Decides when to scan for queues with due jobs: soon after work, and less and less often while idle."""

import math
from collections.abc import Callable, Collection

from django_backwave.core.protocol import Scanned

#: The first wait of an idle worker, in seconds; it doubles up to the poll interval.
FIRST_WAIT_SECONDS = 0.025

#: Replaces ``FIRST_WAIT_SECONDS`` while the worker claims from a stream, because scans delay those claims.
STREAM_WAIT_SECONDS = 0.1

#: Between scans, a busy worker rests for this multiple of a scan's duration, up to ``MAX_BUSY_REST`` seconds.
BUSY_REST_FACTOR = 20
MAX_BUSY_REST = 10.0

#: The same for an idle worker, whose scans are slow while a large enqueue has not committed yet.
IDLE_REST_FACTOR = 5
MAX_IDLE_REST = 0.5


class ScanTimer:
    """Decides when to scan next, and knows whether the latest scan is still up to date."""

    def __init__(self, now: float, *, poll: float, random: Callable[[], float]) -> None:
        """Schedule the first scan for ``now``.

        ``poll``: an idle worker's longest wait in seconds, varied randomly by a quarter. A busy worker may
        wait up to ``MAX_BUSY_REST`` seconds after a slow scan.
        """
        self._poll = poll
        self._random = random
        self._empty_scans = 0  # consecutive scans that found nothing due
        self._last_scan_seconds = math.inf
        self._notified: set[str] = set()  # notified queues that no claim has emptied since
        self._stream_claimed_at = -math.inf
        self._no_work_since_scan = False  # the worker has seen no work since the latest scan was sent
        self.is_up_to_date = (
            False  # no work since the latest scan, which has been answered: a drain may rely on it
        )
        self.trusts_notifications = (
            False  # the latest work came with a notification whose sender notifies for every job
        )
        self.scanning = False
        self.next_at = now

    def record_sent(self) -> None:
        """Record that a scan is in progress."""
        self.scanning = self._no_work_since_scan = True

    def record_failure(self) -> None:
        """Record that a scan was not answered."""
        self.scanning = False

    def record_answer(self, event: Scanned, *, closed: Collection[str], busy: bool) -> list[str]:
        """Return the queues with due jobs, and set the time of the next scan.

        ``closed``: the paused and excluded queues, which are ignored. ``busy``: the worker already knows of a
        queue with due jobs.
        """
        self.scanning = False
        self.is_up_to_date = self._no_work_since_scan
        seconds = {queue: seconds for queue, seconds in event.due.items() if queue not in closed}
        due = [queue for queue in seconds if seconds[queue] <= 0]
        if due and not busy:  # no notification has announced these jobs
            self.trusts_notifications = False
        self._empty_scans = 0 if due else self._empty_scans + 1
        wait = min(self._poll, FIRST_WAIT_SECONDS * 2.0 ** min(self._empty_scans, 32))
        wait = self._poll if due else wait * (0.75 + 0.5 * self._random())
        # While an old snapshot is open, scans may be slow, and must not use up most of the worker's time.
        # A snapshot slows every scan, so use the quicker of the last two: one slow scan only lacked CPU time.
        took, before = event.now - event.sent_at, self._last_scan_seconds
        self._last_scan_seconds = took
        rest = (
            min(BUSY_REST_FACTOR * min(took, before), MAX_BUSY_REST)
            if due or busy
            else min(IDLE_REST_FACTOR * took, MAX_IDLE_REST)
        )
        soonest = min([wait, *(later for later in seconds.values() if later > 0)])
        self.next_at = event.now + max(rest, soonest)
        return due

    def scan_no_later_than(self, at: float) -> None:
        """Make sure that the next scan happens at ``at`` or earlier."""
        self.next_at = min(self.next_at, at)

    def scan_soon(self, now: float) -> None:
        """Schedule the next scan after a short wait."""
        self.scan_no_later_than(now + self._short_wait(now))

    def _short_wait(self, now: float) -> float:
        return (
            STREAM_WAIT_SECONDS if now - self._stream_claimed_at < FIRST_WAIT_SECONDS else FIRST_WAIT_SECONDS
        )

    def record_stream_claim(self, now: float) -> None:
        """Record that the worker is claiming from a stream."""
        self._stream_claimed_at = now

    def record_work_seen(self, now: float, *, busy: bool) -> None:
        """Schedule a scan soon, because more jobs may follow, unless notifications will announce them."""
        self.is_up_to_date = self._no_work_since_scan = False
        if self.trusts_notifications:
            return
        self._empty_scans = 0
        if not busy:
            self.scan_soon(now)

    def record_notification(self, queue: str) -> None:
        """Record a notification for a queue whose sender may skip the notifications that would follow."""
        self._notified.add(queue)

    def record_short_claim(self, queue: str, now: float, *, busy: bool) -> None:
        """Record that a queue returned fewer jobs than a claim asked for.

        If the queue's notifications may have been skipped since ``record_notification()``, scan again soon.
        """
        if queue in self._notified:
            self._notified.discard(queue)
            self._empty_scans = 0
            self.scan_soon(now)
        if not busy:  # a job that has ended since the latest scan may have enqueued more
            self.scan_no_later_than(
                now
                + (
                    self._poll
                    if self._no_work_since_scan or self.trusts_notifications
                    else self._short_wait(now)
                )
            )
