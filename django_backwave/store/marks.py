"""Marks: whether an effect outside the database was begun, or done, by an earlier attempt of a job.

Both writes go through the fence, in a transaction that holds the job's row: so the lease is live when they
commit. They are durable at once, on a connection that is not the handler's.
"""

from dataclasses import dataclass
from datetime import datetime
from typing import Any

from django_backwave.core.work import AttemptKey
from django_backwave.models import Lease, Mark
from django_backwave.models.fields import EncodedJSON
from django_backwave.models.lease import LeaseQuerySet
from django_backwave.store import fence
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.database.locking import waiting, writing


@dataclass(frozen=True, slots=True, kw_only=True)
class Marked:
    """The state of a mark before this attempt. ``first``: there was no mark."""

    first: bool
    done: bool = False
    result: Any = None


def begin(
    key: AttemptKey, name: str, *, worker: str, using: str, now: datetime | None = None
) -> Marked | None:
    """Mark an effect as begun, and return the mark's earlier state; None if the fence refused."""
    with writing(using):
        if not locked_lease(key, worker, using=using, now=now).exists():
            return None
        failpoint("once: row locked")
        # In no order: ``first()`` asks for one, and a connection that sorts nothing would read all marks.
        mark = next(iter(Mark.objects.using(using).filter(job_id=key.job_id, name=name)), None)
        if mark is not None:
            return Marked(first=False, done=mark.done_at is not None, result=mark.result)
        begun_at = clock.read(using, now)
        mark = Mark(job_id=key.job_id, name=name, attempt=key.attempt, begun_at=begun_at)
        mark.save(force_insert=True, using=using)
        failpoint("once: mark written")
    return Marked(first=True)


def finish(
    key: AttemptKey, name: str, result: str, *, worker: str, using: str, now: datetime | None = None
) -> bool:
    """Mark an effect as done, with its result as JSON text; return whether the fence let it through.

    A mark that is done already keeps the result that it has.
    """
    with writing(using):
        if not locked_lease(key, worker, using=using, now=now).exists():
            return False
        failpoint("once: row locked")
        open_marks = Mark.objects.using(using).filter(job_id=key.job_id, name=name, done_at=None)
        open_marks.update(attempt=key.attempt, done_at=clock.read(using, now), result=EncodedJSON(result))
        failpoint("once: mark written")
    return True


def locked_lease(key: AttemptKey, worker: str, *, using: str, now: datetime | None = None) -> LeaseQuerySet:
    """Lock the job's row until the end of the transaction, and return the fence's query for its lease."""
    leases: LeaseQuerySet = Lease.objects.using(using)
    list(waiting(leases.of([key.job_id]), using=using).values_list("pk"))
    return fence.held([key.job_id], key.attempt, worker, using=using, now=now)
