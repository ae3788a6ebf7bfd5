"""Enqueues a job for an operator, and records the result as an Action."""

from django_backwave.core.keys import OnConflict
from django_backwave.core.work import NewJob
from django_backwave.store.database import clock
from django_backwave.store.database.locking import write_transaction
from django_backwave.store.enqueue.prepared_enqueues import PreparedEnqueueResult, execute_prepared_enqueue
from django_backwave.store.enqueue.records import EnqueueCommand
from django_backwave.store.enqueue.unique.result import EnqueueResult
from django_backwave.store.operate.actions import record_actions


def enqueue(command: EnqueueCommand, *, actor: str, using: str) -> PreparedEnqueueResult:
    """Run a prepared enqueue, and record it as an operator's Action unless it had already been applied."""
    with write_transaction(using):
        executed = execute_prepared_enqueue(command, using=using)
        if executed.now:
            done = {executed.result.job_id: describe_result(command.job, executed.result)}
            record_actions("enqueue", done, actor=actor, at=clock.current_time(using, None), using=using)
        return executed


def describe_result(job: NewJob, result: EnqueueResult) -> str:
    """Return the text for the Action: whether the enqueue created, changed or only found a job."""
    # Don't use the result's admission: a replacement that is sent twice reports RETURN the second time.
    if result.job_id == job.id:
        return "enqueued"
    return "changed" if job.intent and job.intent.on_conflict is OnConflict.REPLACE else "job exists"
