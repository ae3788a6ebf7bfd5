"""Prepares an enqueue that is safe to repeat, executes it, and resolves whether it was applied."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from django_backwave import conf, shards
from django_backwave.base.task_types import AnyTask
from django_backwave.client import key_results, receipts
from django_backwave.client.discovery import task_for_name
from django_backwave.client.enqueue import duplicate_warning, shard_choice
from django_backwave.client.enqueue.insert import outbox_alias, resolve_delay
from django_backwave.client.enqueue.new_jobs import build_job
from django_backwave.client.jobs import as_backwave_task
from django_backwave.client.prepared import PreparedEnqueue
from django_backwave.core.operation import Resolution
from django_backwave.exceptions import InvalidJob
from django_backwave.store.database import clock, transactions
from django_backwave.store.enqueue.prepared_enqueues import execute_prepared_enqueue, resolve
from django_backwave.store.enqueue.unique.result import Refused

if TYPE_CHECKING:
    from django_backwave.client.backend import BackWaveBackend
    from django_backwave.client.results import JobResult


def prepare(
    backend: BackWaveBackend, task: AnyTask, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> PreparedEnqueue:
    """Implement ``BackWaveBackend.prepare``."""
    new = build_job(backend, task, args, kwargs)
    using = shard_choice.choose_database(task, new)
    if outbox_alias(task, using):
        raise InvalidJob(
            f"{task.module_path} can't be prepared with an outbox. Call enqueue(), or leave outbox out."
        )
    _, [new] = resolve_delay(task, [new], using)
    with transactions.closing_lost_connection(using):
        until = clock.add_seconds(clock.read(using), as_backwave_task(task).deadline)
    return PreparedEnqueue(
        job=new, backend=backend.alias, until=until, database=shards.alias_if_sharded(using)
    )


def enqueue_prepared(backend: BackWaveBackend, prepared: PreparedEnqueue) -> JobResult:
    """Implement ``PreparedEnqueue.enqueue``."""
    job, using = prepared.job, prepared.database or conf.usual_database()
    # ``plain`` marks an ordinary enqueue that is repeated after a lost connection. Don't check its alias:
    # the job may have been written to an outbox, which can be in any database.
    if not prepared.plain:
        shards.check_alias(using, "A prepared enqueue")
    task = task_for_name(job.name)
    with receipts.EnqueueTracker() as tracker:
        tracker.before_send(using, lambda: [prepared])
        try:
            executed = execute_prepared_enqueue(prepared.command(), using=using)
        except Refused as refused:
            raise key_results.conflict_error(backend, task, [job], refused, using=using) from None
        receipt, outcomes = tracker.record_write(job.id), [executed.result]
        [found] = key_results.build_results(backend, task, [job], outcomes, receipt, read=True, using=using)
        if executed.now and executed.result.admission in key_results.WRITING_ADMISSIONS:
            backend.signal_enqueued([found])
        elif executed.now:
            duplicate_warning.warn(task, job, executed.result, found)
        return found


def resolve_prepared(prepared: PreparedEnqueue, timeout: float) -> Resolution:
    """Implement ``PreparedEnqueue.resolve``."""
    using = prepared.database or conf.usual_database()
    with transactions.closing_lost_connection(using):
        return resolve(prepared.command(), timeout=timeout, using=using)
