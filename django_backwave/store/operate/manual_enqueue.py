"""Enqueues a job for an operator, and records the result as an Action."""

from django_backwave.core.keys import OnConflict
from django_backwave.core.work import NewJob
from django_backwave.store.database import clock
from django_backwave.store.database.locking import write_transaction
from django_backwave.store.enqueue.prepared_enqueues import CommandResult, EnqueueCommand, execute_command
from django_backwave.store.enqueue.unique.result import EnqueueResult
from django_backwave.store.operate.actions import record_actions


def enqueue(command: EnqueueCommand, *, actor: str, using: str) -> CommandResult:
    """Do what ``execute_command`` does, and write an Action unless this is a repeat."""
    with write_transaction(using):
        carried = execute_command(command, using=using)
        if carried.now:
            done = {carried.result.job_id: describe_result(command.job, carried.result)}
            record_actions("enqueue", done, actor=actor, at=clock.current_time(using, None), using=using)
        return carried


def describe_result(job: NewJob, landed: EnqueueResult) -> str:
    """Describe an enqueue's result. The admission isn't enough, because a repeated replacement has RETURN."""
    if landed.job_id == job.id:
        return "enqueued"
    return "changed" if job.intent and job.intent.on_conflict is OnConflict.REPLACE else "job exists"
