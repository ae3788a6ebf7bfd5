"""Decides when to claim from a *stream*, a queue with steadily arriving jobs, without a notification.

A process that enqueues quickly skips most notifications, so a worker that waited for the next one would delay
jobs. Instead the worker claims again when it expects the next job. After an empty claim it waits twice as
long, so a stream that has ended costs only a few claims.
"""

import math
from collections import Counter
from dataclasses import dataclass

from django_backwave.core.protocol import ClaimAnswered

#: This many consecutive jobs make a stream. Up to this number, an enqueuing process notifies for each job.
MIN_STREAM_JOBS = 10

#: Seconds without a job that end a streak: twice the time between the notifications of a stream.
STREAK_END_SECONDS = 0.05

#: The bounds of the wait between two claims, in seconds. A notification arrives sooner than a longer wait.
MIN_CLAIM_INTERVAL = 0.002
MAX_CLAIM_INTERVAL = 0.02


@dataclass(slots=True)
class _Streak:
    """Jobs that arrived in quick succession. Times are monotonic seconds."""

    last_at: float
    jobs: int = 0
    claim_at: float = math.inf


class StreamTimer:
    """Tracks the streak of jobs in each recently notified queue, and when to claim from it next."""

    def __init__(self) -> None:
        self._streaks: dict[str, _Streak] = {}

    def record_notification(self, queue: str, now: float) -> None:
        """Record a notification for a queue."""
        self._streaks = {
            name: streak
            for name, streak in self._streaks.items()
            if now - streak.last_at < STREAK_END_SECONDS
        }
        self._streaks.setdefault(queue, _Streak(now))

    def record_short_claim(self, event: ClaimAnswered) -> None:
        """Record a claim that emptied its queues, and time the next one by the gap between their jobs."""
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
        """When to claim from a stream next."""
        return min((streak.claim_at for streak in self._streaks.values()), default=math.inf)

    def take_due_queues(self, by: float) -> list[str]:
        """Return the queues whose next claim is due by this time, and clear their timers."""
        queues = [queue for queue, streak in self._streaks.items() if streak.claim_at <= by]
        for queue in queues:
            self._streaks[queue].claim_at = math.inf
        return queues
