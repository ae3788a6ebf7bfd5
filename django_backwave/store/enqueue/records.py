"""The *record* of an enqueue: the ``Operation`` row from which ``resolve()`` learns that it was applied."""

from datetime import datetime
from typing import NamedTuple

from django_backwave.core.work import NewJob
from django_backwave.models import Operation
from django_backwave.store.enqueue.unique.result import EnqueueResult


class EnqueueCommand(NamedTuple):
    """A prepared enqueue. The job's id is also its record's id.

    ``digest`` is a hash of the job's arguments and options, so it is the same for every repeated call.
    ``plain`` means that an ordinary enqueue may have written the job under the same id, without an
    ``Operation`` row. After ``deadline`` the job is no longer enqueued. After ``known_until`` the rows that
    prove the enqueue may have been pruned.
    """

    job: NewJob
    digest: str
    deadline: datetime
    known_until: datetime
    plain: bool = False


def build_record(command: EnqueueCommand, at: datetime, enqueued: EnqueueResult | None = None) -> Operation:
    """Return an unsaved record. Without ``enqueued``, it names no job yet."""
    return Operation(
        id=command.job.id,
        digest=command.digest,
        recorded_at=at,
        deadline=command.deadline,
        job_id=None if enqueued is None else enqueued.job_id,
        generation=None if enqueued is None else enqueued.generation,
    )
