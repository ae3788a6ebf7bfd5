"""When to claim from a *stream*, a queue into which jobs keep coming, without waiting for a notification.

A process that enqueues quickly leaves out most notifications, so a worker that waited for the next one would
let jobs wait, too. Instead it claims again when the next job is to be expected. After an empty claim it waits
twice as long, so a stream that has ended costs a few claims.
"""

import math
from collections import Counter
from dataclasses import dataclass

from django_backwave.core.protocol import ClaimAnswered

#: So many jobs in a row make a stream. Up to this number, an enqueuing process notifies for each job.
IN_A_ROW = 10

#: Seconds without a job that end a streak: twice the time between the notifications of a stream.
ENDS_AFTER = 0.05

#: The shortest and the longest wait between two claims, in seconds. A notification would beat a longer one.
SOONEST, LATEST = 0.002, 0.02


@dataclass(slots=True)
class _Streak:
    """Jobs that came one soon after the other. Times are monotonic seconds."""

    last_at: float
    jobs: int = 0
    claim_at: float = math.inf


class Streams:
    """The streaks of jobs in the queues that notifications have named lately."""

    def __init__(self) -> None:
        self._streaks: dict[str, _Streak] = {}

    def notified(self, queue: str, now: float) -> None:
        """Record a notification for a queue."""
        self._streaks = {name: its for name, its in self._streaks.items() if now - its.last_at < ENDS_AFTER}
        self._streaks.setdefault(queue, _Streak(now))

    def came_short(self, event: ClaimAnswered) -> None:
        """Record a claim that emptied its queues, and time the next one by the gap between their jobs."""
        gave = Counter(job.queue for job in event.jobs)
        for queue in self._streaks.keys() & {event.command.queue, *event.command.more_queues}:
            streak = self._streaks[queue]
            gap = (event.sent_at - streak.last_at) / max(1, gave[queue])
            if gave[queue]:
                streak.last_at, streak.jobs = event.sent_at, streak.jobs + gave[queue]
            goes_on = streak.jobs >= IN_A_ROW and gap <= LATEST
            streak.claim_at = event.sent_at + max(SOONEST, gap) if goes_on else math.inf

    @property
    def next_at(self) -> float:
        """When to claim from a stream next."""
        return min((streak.claim_at for streak in self._streaks.values()), default=math.inf)

    def due(self, by: float) -> list[str]:
        """Return the queues to claim from by this time, each once."""
        queues = [queue for queue, streak in self._streaks.items() if streak.claim_at <= by]
        for queue in queues:
            self._streaks[queue].claim_at = math.inf
        return queues
