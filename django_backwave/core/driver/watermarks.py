"""Remembers where each queue's last claim stopped, so that the next claim can skip already claimed jobs.

While an old snapshot is open, PostgreSQL keeps the index entries of claimed jobs, and every claim from the
front of the queue would read them. The position is only a hint, and can hide a job that appears before it.
So the hint is dropped when a claim returns too few jobs, when jobs return to the queue, and after a second
(longer if claims are slow). A notification keeps the hint, because a new job is due after the waiting ones.
"""

from django_backwave.core.protocol import ClaimAnswered, QueuePosition

#: A queue's remembered position expires after this many times the duration of the last claim that started at
#: the queue's head. The two bounds below limit that time.
HINT_LIFETIME_FACTOR = 30
MIN_HINT_SECONDS = 1.0
MAX_HINT_SECONDS = 15.0


class ClaimPositions:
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
        """Remember where a claim stopped, if it got all jobs from its first queue. Otherwise forget that."""
        queue = event.command.queue
        if len(event.jobs) < event.command.limit or event.jobs[-1].queue != queue:
            self.drop(queue)
            return
        if queue not in self._until:
            lifetime = HINT_LIFETIME_FACTOR * (event.now - event.sent_at)
            self._until[queue] = event.now + min(max(MIN_HINT_SECONDS, lifetime), MAX_HINT_SECONDS)
        last = {job.priority: job for job in event.jobs}  # in queue order
        positions = self._positions.setdefault(queue, {})
        positions |= {number: QueuePosition(number, job.due_at, job.job_id) for number, job in last.items()}

    def drop(self, queue: str | None = None) -> None:
        """Forget the position in one queue, or in all queues, so that the next claim starts at the head."""
        if queue is None:
            self._positions.clear()
            self._until.clear()
        else:
            self._positions.pop(queue, None)
            self._until.pop(queue, None)
