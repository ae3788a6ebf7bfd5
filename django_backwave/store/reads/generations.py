"""Reads unique keys, and the jobs (generations) that each key has had. Every query uses an index."""

from collections.abc import Iterable
from uuid import UUID

from django_backwave.core.states import UNFINISHED
from django_backwave.models import Job, Key, Operation
from django_backwave.models.readable import Readable

#: The job columns that this module loads. They are shown to users, so none may hold private data.
_SHOWN_COLUMNS = (
    "name",
    "queue",
    "key",
    "generation",
    "state",
    "enqueued_at",
    "due_at",
    "finished_at",
    "attempt",
    "unstarted",
    "failures",
    "max_attempts",
    "schema",
    "cancel_requested_at",
)


#: The most jobs that ``queues_with_key`` reads.
MAX_JOBS_READ = 1000


def list_generations(queue: str, key: str, *, limit: int, using: str) -> list[Job]:
    """Return the jobs of a key, newest generation first."""
    return list(_jobs_of_key(queue, key, using).readable()[:limit])


def is_unfinished_anywhere(key: str, *, using: str) -> bool:
    """Whether any queue has an unfinished job with a key."""
    return Job.objects.using(using).filter(key=key, state__in=UNFINISHED).exists()


def newest_unfinished(queue: str, key: str, *, using: str) -> Job | None:
    """Return the newest unfinished generation of a key."""
    found = list(_jobs_of_key(queue, key, using).filter(state__in=UNFINISHED).readable()[:1])
    return next(iter(found), None)


def _jobs_of_key(queue: str, key: str, using: str) -> Readable[Job]:
    jobs = Job.objects.using(using).filter(key=key, queue=queue)
    return jobs.only(*_SHOWN_COLUMNS).order_by("-generation")


def job_ids_with_key(key: str, queue: str | None = None, *, limit: int, using: str) -> list[UUID]:
    """Return the ids of the jobs with a key, newest first. Without ``queue``, they are grouped by queue."""
    jobs = Job.objects.using(using).filter(key=key)
    jobs = jobs if queue is None else jobs.filter(queue=queue)
    return [job.pk for job in jobs.only("pk").order_by("-queue", "-generation")[:limit]]


def jobs_by_id(job_ids: Iterable[UUID], *, using: str) -> dict[UUID, Job]:
    """Return the jobs that exist, by id, with only the columns that describe their state."""
    jobs = Job.objects.using(using).filter(pk__in=set(job_ids)).only(*_SHOWN_COLUMNS)
    return {job.pk: job for job in jobs.readable()}


def key_row(queue: str, key: str, *, using: str) -> Key | None:
    """Return a key's row, or None if there is none."""
    row = next(iter(Key.objects.using(using).filter(pk=Key.id_of(queue, key)).readable()), None)
    if row is not None and not row.key:  # ``operations.delete()`` has cleared the text
        row.key = key
    return row


def operation_of(job_id: UUID, *, using: str) -> Operation | None:
    """Return the operation row of the prepared enqueue that chose a job's id, if that row still exists."""
    return next(iter(Operation.objects.using(using).filter(pk=job_id)), None)


def queues_with_key(key: str, *, using: str) -> set[str]:
    """Return the queues that have jobs with a key, judging by at most ``MAX_JOBS_READ`` jobs."""
    jobs = Job.objects.using(using).filter(key=key).order_by("-queue", "-generation")
    return {job.queue for job in jobs.only("queue").readable()[:MAX_JOBS_READ]}
