"""Remembers where each queue's last claim stopped, so that the next claim can skip already claimed jobs.

While an old snapshot is open, PostgreSQL keeps the index entries of claimed jobs, and every claim from the
front of the queue would read them. A *watermark* is the position after which the next claim starts. It can
hide a job that appears before it, so it is dropped when a claim returns too few jobs, when jobs return to the
queue, and after a second (longer if claims are slow). A notification keeps it, because a new job is due after
the waiting ones.
"""

from django_backwave.core.protocol import ClaimAnswered, QueuePosition

#: A queue's watermark expires after this many times the duration of the last claim that started at
#: the queue's head. The two bounds below limit that time.
WATERMARK_LIFETIME_FACTOR = 30
MIN_WATERMARK_SECONDS = 1.0
MAX_WATERMARK_SECONDS = 15.0


class QueueWatermarks:
    """The watermarks, by queue and priority."""

    def __init__(self) -> None:
        self._watermarks: dict[str, dict[int, QueuePosition]] = {}
        self._until: dict[str, float] = {}

    def start_after(self, queue: str, now: float) -> tuple[QueuePosition, ...]:
        """Return the watermarks after which the next claim of a queue may start."""
        if now >= self._until.get(queue, now):
            self.drop(queue)
        return tuple(self._watermarks.get(queue, {}).values())

    def record_answer(self, event: ClaimAnswered) -> None:
        """Remember where a claim stopped, if it got all jobs from its first queue. Otherwise forget that."""
        queue = event.command.queue
        if len(event.jobs) < event.command.limit or event.jobs[-1].queue != queue:
            self.drop(queue)
            return
        if queue not in self._until:
            lifetime = WATERMARK_LIFETIME_FACTOR * (event.now - event.sent_at)
            self._until[queue] = event.now + min(max(MIN_WATERMARK_SECONDS, lifetime), MAX_WATERMARK_SECONDS)
        last = {job.priority: job for job in event.jobs}  # in queue order
        watermarks = self._watermarks.setdefault(queue, {})
        watermarks |= {number: QueuePosition(number, job.due_at, job.job_id) for number, job in last.items()}

    def drop(self, queue: str | None = None) -> None:
        """Drop the watermarks of one queue, or of all queues, so that the next claim starts at the head."""
        if queue is None:
            self._watermarks.clear()
            self._until.clear()
        else:
            self._watermarks.pop(queue, None)
            self._until.pop(queue, None)
