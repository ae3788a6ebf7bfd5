"""Enqueues jobs that have keys, and explains a key's refusal."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from django_backwave.base.task_types import AnyTask
from django_backwave.client import key_results, receipts
from django_backwave.client.enqueue import duplicate_warning
from django_backwave.client.enqueue.new_jobs import CALL_INDEX_NOTE
from django_backwave.client.prepared import to_prepared_enqueue
from django_backwave.core.work import NewJob
from django_backwave.store.enqueue.keyed import enqueue_by_key
from django_backwave.store.enqueue.unique.result import Refused

if TYPE_CHECKING:
    from django_backwave.client.backend import BackWaveBackend
    from django_backwave.client.results import JobResult


def insert_keyed_jobs(
    backend: BackWaveBackend,
    task: AnyTask,
    new: Sequence[NewJob],
    tracker: receipts.EnqueueTracker,
    using: str,
) -> list[JobResult]:
    """Insert validated jobs that have keys. Return the new or existing job for each of them."""
    try:
        outcomes = enqueue_by_key(
            new, lambda job: to_prepared_enqueue(job, backend.alias).command(), using=using
        )
    except Refused as refused:
        conflict = key_results.conflict_error(backend, task, new, refused, using=using)
        if len(new) > 1:
            conflict.add_note(CALL_INDEX_NOTE.format(refused.number))
        raise conflict from None
    written = (
        job.id
        for job, outcome in zip(new, outcomes, strict=True)
        if outcome.admission in key_results.WRITING_ADMISSIONS
    )
    receipt = tracker.record_write(next(written, outcomes[0].job_id))
    results = key_results.build_results(backend, task, new, outcomes, receipt, using=using)
    backend.signal_enqueued(
        result
        for result, outcome in zip(results, outcomes, strict=True)
        if outcome.admission in key_results.WRITING_ADMISSIONS
    )
    for job, outcome, result in zip(new, outcomes, results, strict=True):
        duplicate_warning.warn(task, job, outcome, result)
    return results
