"""The ordinary enqueue of jobs with keys. ``unique/`` decides what each key does."""

from collections.abc import Callable, Sequence
from datetime import datetime

from django_backwave.core.keys import Admission, OnConflict
from django_backwave.core.work import NewJob
from django_backwave.models import Operation
from django_backwave.store.database import clock
from django_backwave.store.database.locking import write_transaction
from django_backwave.store.enqueue.records import EnqueueCommand, build_record
from django_backwave.store.enqueue.unique import keys
from django_backwave.store.enqueue.unique.result import EnqueueResult


def enqueue_by_key(
    jobs: Sequence[NewJob],
    command_of: Callable[[NewJob], EnqueueCommand],
    *,
    using: str,
    now: datetime | None = None,
) -> list[EnqueueResult]:
    """Enqueue jobs with keys, and leave a record from which ``resolve()`` can tell that each was enqueued.

    For a new job, its own row is that record. Replacing an existing job creates no row with the new id, so an
    ``Operation`` row is inserted for it.
    """
    if not any(job.intent and job.intent.on_conflict is OnConflict.REPLACE for job in jobs):
        return keys.enqueue(jobs, using=using, now=now)
    with write_transaction(using):
        results = keys.enqueue(jobs, using=using, now=now)
        at = clock.read(using, now)
        # Don't ignore a duplicate id. The existing row may be one with which ``resolve()`` has promised that
        # this enqueue is never applied, so the insert must fail and roll the enqueue back.
        Operation.objects.using(using).bulk_create(
            build_record(command_of(job), at, enqueued)
            for job, enqueued in zip(jobs, results, strict=True)
            if enqueued.admission is Admission.REPLACE
        )
    return results
