"""Decides when to claim from a *stream*, a queue with steadily arriving jobs, without a notification.

A process that enqueues quickly skips most notifications, so a worker that waited for the next one would delay
jobs. Instead the worker claims again when it expects the next job. After an empty claim it waits twice as
long, so a stream that has ended costs only a few claims.
"""

import math
from collections import Counter
from dataclasses import dataclass

from django_backwave.core.protocol import ClaimAnswered

#: After this many jobs in quick succession, the worker claims from a queue without waiting for notifications.
#: An enqueuing process sends a notification for each job only up to this number.
MIN_STREAM_JOBS = 10

#: A streak of jobs is over after this many seconds without a job. That is twice the interval at which a
#: process that enqueues continuously sends notifications.
STREAK_END_SECONDS = 0.05

#: The shortest and the longest wait between two timed claims, in seconds. A longer wait would be pointless,
#: because the next notification would arrive first.
MIN_CLAIM_INTERVAL = 0.002
MAX_CLAIM_INTERVAL = 0.02


@dataclass(slots=True)
class _JobArrivals:
    """Jobs that arrived in quick succession. Times are monotonic seconds."""

    last_at: float
    jobs: int = 0
    claim_at: float = math.inf


class StreamTimer:
    """Detects queues in which jobs arrive in quick succession, and decides when to claim from them next."""

    def __init__(self) -> None:
        self._streaks: dict[str, _JobArrivals] = {}

    def record_notification(self, queue: str, now: float) -> None:
        """Start watching how quickly jobs arrive in a notified queue. Forget queues that have gone quiet."""
        self._streaks = {
            name: streak
            for name, streak in self._streaks.items()
            if now - streak.last_at < STREAK_END_SECONDS
        }
        self._streaks.setdefault(queue, _JobArrivals(now))

    def record_queue_emptied(self, event: ClaimAnswered) -> None:
        """Record a claim that emptied its queues. If jobs arrive steadily, schedule a claim for the next."""
        claimed = Counter(job.queue for job in event.jobs)
        for queue in self._streaks.keys() & {event.command.queue, *event.command.more_queues}:
            streak = self._streaks[queue]
            gap = (event.sent_at - streak.last_at) / max(1, claimed[queue])
            if claimed[queue]:
                streak.last_at, streak.jobs = event.sent_at, streak.jobs + claimed[queue]
            is_stream = streak.jobs >= MIN_STREAM_JOBS and gap <= MAX_CLAIM_INTERVAL
            streak.claim_at = event.sent_at + max(MIN_CLAIM_INTERVAL, gap) if is_stream else math.inf

    @property
    def next_at(self) -> float:
        """The monotonic time of the earliest scheduled claim, or infinity if none is scheduled."""
        return min((streak.claim_at for streak in self._streaks.values()), default=math.inf)

    def take_due_queues(self, by: float) -> list[str]:
        """Return the queues whose next claim is due by this time, and clear their timers."""
        queues = [queue for queue, streak in self._streaks.items() if streak.claim_at <= by]
        for queue in queues:
            self._streaks[queue].claim_at = math.inf
        return queues
