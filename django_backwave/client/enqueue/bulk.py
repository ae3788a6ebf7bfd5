"""Enqueues many calls of a task, all or none, even if they go to several shards."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django_backwave import conf, shards
from django_backwave.base.task_types import AnyTask
from django_backwave.client import placement, receipts
from django_backwave.client.enqueue import shard_choice
from django_backwave.client.enqueue.insert import insert_jobs, outbox_alias, resolve_delay
from django_backwave.client.enqueue.new_jobs import CALL_INDEX_NOTE, build_jobs
from django_backwave.client.jobs import as_backwave_task
from django_backwave.client.prepared import to_prepared_enqueue
from django_backwave.core.work import NewJob
from django_backwave.exceptions import InvalidJob
from django_backwave.store.database.transactions import atomic_write

if TYPE_CHECKING:
    from django_backwave.client.backend import BackWaveBackend
    from django_backwave.client.results import JobResult


def enqueue_many(
    backend: BackWaveBackend, task: AnyTask, calls: Iterable[tuple[Sequence[Any], Mapping[str, Any]]]
) -> Sequence[JobResult]:
    """Insert a job for each ``(args, kwargs)``, all or none; return their results in order."""
    with receipts.EnqueueTracker() as tracker:
        new = build_jobs(backend, task, calls)
        if not new:
            return []
        by_database = _group_by_shard(task, new)
        if len(by_database) == 1:
            [using] = by_database
            return insert_jobs(backend, *resolve_delay(task, new, using), tracker, using, as_batch=True)
        delayed = {using: resolve_delay(task, jobs, using) for using, jobs in by_database.items()}
        task, _ = next(iter(delayed.values()))
        written = _insert_across_shards(
            backend, task, {to: jobs for to, (_, jobs) in delayed.items()}, tracker
        )
        return [written[job.id] for job in new]


def _insert_across_shards(
    backend: BackWaveBackend,
    task: AnyTask,
    by_database: Mapping[str, Sequence[NewJob]],
    tracker: receipts.EnqueueTracker,
) -> dict[UUID, JobResult]:
    """Insert jobs into several shards, and commit only after all inserts have succeeded.

    Returns the results by job id. A failed commit raises EnqueueOutcomeUnknown.
    """
    aliases = sorted({outbox_alias(task, using) or using for using in by_database})
    tracker.before_send(
        aliases[0],
        lambda: [to_prepared_enqueue(j, backend.alias, to) for to in by_database for j in by_database[to]],
    )
    written: dict[UUID, JobResult] = {}
    with ExitStack() as stack:
        for alias in aliases:
            stack.enter_context(atomic_write(alias, keeps_level=True))  # for receivers of task_enqueued
        for using, jobs in sorted(by_database.items()):
            # A receiver of task_enqueued may enqueue further jobs, which belong in the same shard.
            with receipts.EnqueueTracker() as shard_tracker, shards.in_database(using):
                found = insert_jobs(backend, task, jobs, shard_tracker, using, as_batch=True)
            written |= zip((job.id for job in jobs), found, strict=True)
        tracker.record_write(next(iter(written)))
    return written


def _group_by_shard(task: AnyTask, new: list[NewJob]) -> dict[str, list[NewJob]]:
    """Group new jobs by the database to which they will be written.

    Only model instances among the arguments can send jobs of the same task to different shards.
    """
    if not conf.shards():
        return {placement.database_for_enqueue(task): new}
    by_database: dict[str, list[NewJob]] = {}
    fallback, parents_shard = None, shard_choice.find_parents_shard(as_backwave_task(task))
    for number, job in enumerate(new):
        try:
            if shard_choice.may_have_instances(job):
                using = shard_choice.choose_database(task, job, parents_shard)
            else:
                using = fallback = fallback or shard_choice.choose_database(task, job, parents_shard)
        except InvalidJob as error:
            error.add_note(CALL_INDEX_NOTE.format(number))
            raise
        by_database.setdefault(using, []).append(job)
    return by_database
