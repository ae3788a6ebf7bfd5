"""Where the last claim of each queue stopped: a hint that lets the next one skip the jobs that are gone.

While an old snapshot is open, PostgreSQL keeps the index entries of claimed jobs, and every claim from the
front of the queue would read them. A hint can hide a job that appears before it, so it is dropped when a
claim comes back short, when jobs are handed back, and after a second, or longer if claims are slow. A
notification leaves it alone, because a new job is due after the waiting ones.
"""

from django_backwave.core.protocol import ClaimAnswered, QueuePosition

#: A queue is claimed from its head again after ``SHARE`` times as long as the last such claim took, but
#: within these bounds, in seconds.
FROM_THE_HEAD_EVERY, FROM_THE_HEAD_CAP = 1.0, 15.0
SHARE = 30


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

    def answered(self, event: ClaimAnswered) -> None:
        """Record where a claim stopped, if its first queue alone filled it. Otherwise drop the hint."""
        queue = event.command.queue
        if len(event.jobs) < event.command.limit or event.jobs[-1].queue != queue:
            self.drop(queue)
            return
        if queue not in self._until:
            rest = SHARE * (event.now - event.sent_at)
            self._until[queue] = event.now + min(max(FROM_THE_HEAD_EVERY, rest), FROM_THE_HEAD_CAP)
        last = {job.priority: job for job in event.jobs}  # in queue order
        positions = self._positions.setdefault(queue, {})
        positions |= {number: QueuePosition(number, job.due_at, job.job_id) for number, job in last.items()}

    def drop(self, queue: str | None = None) -> None:
        """Begin at a queue's head again; at every queue's, if none is given."""
        if queue is None:
            self._positions.clear()
            self._until.clear()
        else:
            self._positions.pop(queue, None)
            self._until.pop(queue, None)
