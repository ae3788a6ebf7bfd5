"""Remembers where each queue's last claim stopped, so that the next claim can skip already claimed jobs.

While an old snapshot is open, PostgreSQL keeps the index entries of claimed jobs, and every claim from the
front of the queue would read them. The position is only a hint, and can hide a job that appears before it.
So the hint is dropped when a claim returns too few jobs, when jobs are handed back, and after a second, or
longer if claims are slow. A notification keeps the hint, because a new job is due after the waiting ones.
"""

from django_backwave.core.protocol import ClaimAnswered, QueuePosition

#: A hint lasts ``HINT_LIFETIME_FACTOR`` times as long as the last claim from the queue's head took, within
#: the two bounds.
HINT_LIFETIME_FACTOR = 30
MIN_HINT_SECONDS = 1.0
MAX_HINT_SECONDS = 15.0


class Watermarks:
    """The positions of the jobs claimed last, by queue and priority."""

    def __init__(self) -> None:
        self._positions: dict[str, dict[int, QueuePosition]] = {}
        self._until: dict[str, float] = {}

    def start_after(self, queue: str, now: float) -> tuple[QueuePosition, ...]:
        """Return the positions after which the next claim of a queue may start."""
        if now >= self._until.get(queue, now):
            self.drop(queue)
        return tuple(self._positions.get(queue, {}).values())

    def record_answer(self, event: ClaimAnswered) -> None:
        """Record where a claim stopped, if its first queue alone filled it. Otherwise drop the hint."""
        queue = event.command.queue
        if len(event.jobs) < event.command.limit or event.jobs[-1].queue != queue:
            self.drop(queue)
            return
        if queue not in self._until:
            rest = HINT_LIFETIME_FACTOR * (event.now - event.sent_at)
            self._until[queue] = event.now + min(max(MIN_HINT_SECONDS, rest), MAX_HINT_SECONDS)
        last = {job.priority: job for job in event.jobs}  # in queue order
        positions = self._positions.setdefault(queue, {})
        positions |= {number: QueuePosition(number, job.due_at, job.job_id) for number, job in last.items()}

    def drop(self, queue: str | None = None) -> None:
        """Drop the hint of one queue, or of all queues, so that the next claim starts at the head."""
        if queue is None:
            self._positions.clear()
            self._until.clear()
        else:
            self._positions.pop(queue, None)
            self._until.pop(queue, None)
