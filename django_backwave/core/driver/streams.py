"""Queues into which jobs keep coming, and when to claim from them again without being told.

A process that enqueues quickly leaves out most notifications, so a worker that waited for the next one would
let jobs wait, too. Instead it claims again when the next job is to be expected. After an empty claim it waits
twice as long, so a stream that has ended costs a few claims.
"""

import math
from collections import Counter
from dataclasses import dataclass

from django_backwave.core.protocol import ClaimAnswered

#: Jobs in a row that make a stream: up to so many, each has its notification.
IN_A_ROW = 10

#: Seconds without a job that end a row: twice the time between the notifications of a stream.
ENDS_AFTER = 0.05

#: The shortest and the longest time, in seconds, between two claims. Later, a notification comes first.
SOONEST, LATEST = 0.002, 0.02


@dataclass(slots=True)
class _Row:
    """Jobs that came one soon after the other. Times are monotonic seconds."""

    last_at: float
    jobs: int = 0
    claim_at: float = math.inf


class Streams:
    """The rows of jobs in the queues that notifications have named lately."""

    def __init__(self) -> None:
        self._rows: dict[str, _Row] = {}

    def notified(self, queue: str, now: float) -> None:
        """Record a notification for a queue."""
        self._rows = {name: row for name, row in self._rows.items() if now - row.last_at < ENDS_AFTER}
        self._rows.setdefault(queue, _Row(now))

    def came_short(self, event: ClaimAnswered) -> None:
        """Record a claim that took all that its queues had."""
        gave = Counter(job.queue for job in event.jobs)
        for queue in self._rows.keys() & {event.command.queue, *event.command.more_queues}:
            row = self._rows[queue]
            gap = (event.sent_at - row.last_at) / max(1, gave[queue])
            if gave[queue]:
                row.last_at, row.jobs = event.sent_at, row.jobs + gave[queue]
            goes_on = row.jobs >= IN_A_ROW and gap <= LATEST
            row.claim_at = event.sent_at + max(SOONEST, gap) if goes_on else math.inf

    @property
    def next_at(self) -> float:
        """When to claim from a stream next."""
        return min((row.claim_at for row in self._rows.values()), default=math.inf)

    def due(self, by: float) -> list[str]:
        """Return the queues to claim from by this time, each once."""
        queues = [queue for queue, row in self._rows.items() if row.claim_at <= by]
        for queue in queues:
            self._rows[queue].claim_at = math.inf
        return queues
