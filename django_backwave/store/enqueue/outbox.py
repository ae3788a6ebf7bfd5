"""Writes delivery jobs to an outbox in the caller's transaction, for jobs whose order matters (G18).

A delivery job is stored in the application's database, and later enqueues the real job in the jobs' database.
Its ``enqueued_at`` is read while the real job's key is locked. So for each key, these timestamps increase in
commit order, regardless of the callers' clocks.
"""

from collections.abc import Sequence
from datetime import datetime

from django_backwave.core.bridge import DELIVER, OUTBOX
from django_backwave.core.states import JobState
from django_backwave.core.work import NewJob
from django_backwave.models import Key
from django_backwave.store.database import clock
from django_backwave.store.database.locking import UNUSED_ID, write_transaction
from django_backwave.store.enqueue.enqueue import refuse_foreign_transaction, write_jobs
from django_backwave.store.enqueue.unique import key_locks


def insert_deliveries(deliveries: Sequence[NewJob], jobs: Sequence[NewJob], *, using: str) -> datetime:
    """Insert the outbox jobs that will later enqueue ``jobs``, and return their enqueue time.

    ``jobs`` have keys or parents, so the order of their deliveries matters.
    """
    refuse_foreign_transaction(using)
    with write_transaction(using):
        if jobs[0].intent:
            _lock_keys(jobs, clock.read(using), using)
        return write_jobs(deliveries, clock.read(using), wakes=True, using=using).at


def _lock_keys(jobs: Sequence[NewJob], at: datetime, using: str) -> None:
    """Make other outbox enqueues of the same keys wait until the open transaction ends.

    The rows exist only to be locked, so they are written as expired keys, which any prune may delete.
    """
    names = {Key.id_of(job.queue, job.key).hex for job in jobs if job.key is not None}
    expired = {"enqueued_at": at, "used_at": at, "forget_at": at, "settled_as": JobState.SUCCEEDED.value}
    common = {"queue": OUTBOX, "name": DELIVER, "generation": 1, "job_id": UNUSED_ID, **expired}
    key_locks.insert_or_lock([Key(id=Key.id_of(OUTBOX, name), key=name, **common) for name in names], using)
