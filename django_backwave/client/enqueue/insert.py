"""Passes validated jobs to the store or the outbox, and builds their results."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from django_backwave import shards
from django_backwave.base.task_types import AnyTask
from django_backwave.client import delays, receipts, results
from django_backwave.client.jobs import BackWaveTask
from django_backwave.client.prepared import to_prepared_enqueue
from django_backwave.core.work import NewJob
from django_backwave.store.enqueue import enqueue

if TYPE_CHECKING:
    from django_backwave.client.backend import BackWaveBackend
    from django_backwave.client.results import JobResult


def insert_jobs(
    backend: BackWaveBackend,
    task: AnyTask,
    new: Sequence[NewJob],
    tracker: receipts.EnqueueTracker,
    using: str,
    *,
    as_batch: bool,
) -> Sequence[JobResult]:
    """Insert validated jobs of one task. With ``as_batch``, even a single job gets a transaction."""
    if through := outbox_alias(task, using):
        from django_backwave.client import outbox  # most projects never need it

        return outbox.enqueue(task, new, tracker, backend=backend.alias, using=through, to=using)
    tracker.before_send(
        using,
        lambda: [to_prepared_enqueue(job, backend.alias, shards.alias_if_sharded(using)) for job in new],
    )
    if new[0].intent is not None:
        return backend.enqueue_by_key(task, new, tracker, using)
    if new[0].sequence:
        return _finish_enqueue(backend, task, *enqueue.insert_in_sequences(new, using=using), tracker, using)
    if new[0].after:
        return _finish_enqueue(backend, task, *enqueue.insert_child_jobs(new, using=using), tracker, using)
    enqueued_at = (
        enqueue.insert_many(new, using=using) if as_batch else enqueue.insert_one(new[0], using=using)
    )
    return _finish_enqueue(backend, task, new, enqueued_at, tracker, using)


def _finish_enqueue(
    backend: BackWaveBackend,
    task: AnyTask,
    new: Sequence[NewJob],
    enqueued_at: datetime,
    tracker: receipts.EnqueueTracker,
    using: str,
) -> Sequence[JobResult]:
    receipt = tracker.record_write(new[0].id)
    enqueued = results.Enqueued(task, new, enqueued_at, backend=backend.alias, receipt=receipt, using=using)
    backend.signal_enqueued(enqueued)
    return enqueued


def resolve_delay(task: AnyTask, jobs: Sequence[NewJob], using: str) -> tuple[AnyTask, Sequence[NewJob]]:
    """If ``run_after`` is a timedelta, return copies of the task and jobs with an absolute due time.

    For a task with an outbox, the outbox's clock is read, because the jobs' database may be down.
    """
    if isinstance(task, BackWaveTask) and task.run_after_delay:
        return delays.apply_delay(task, jobs, using=outbox_alias(task, using) or using)
    return task, jobs


def outbox_alias(task: AnyTask, to: str) -> str | None:
    """Return the alias of the task's outbox, or None if its jobs are written directly to their database."""
    outbox: str | None = getattr(task, "outbox", None)
    return outbox if outbox and outbox != to else None
