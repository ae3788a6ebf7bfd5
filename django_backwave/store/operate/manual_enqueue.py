"""Enqueues a job for an operator, and records the result as an Action."""

from django_backwave.core.keys import OnConflict
from django_backwave.core.work import NewJob
from django_backwave.store.database import clock
from django_backwave.store.database.locking import writing
from django_backwave.store.enqueue.prepared import Carried, Command, carry_out
from django_backwave.store.enqueue.unique.result import EnqueueResult
from django_backwave.store.operate.actions import record


def enqueue(command: Command, *, actor: str, using: str) -> Carried:
    """Do what ``carry_out`` does, and write an Action unless this is a repeat."""
    with writing(using):
        carried = carry_out(command, using=using)
        if carried.now:
            done = {carried.landed.job_id: result_of(command.job, carried.landed)}
            record("enqueue", done, actor=actor, at=clock.instant(using, None), using=using)
        return carried


def result_of(job: NewJob, landed: EnqueueResult) -> str:
    """Describe an enqueue's result. The admission isn't enough, because a repeated replacement has RETURN."""
    if landed.job_id == job.id:
        return "enqueued"
    return "changed" if job.intent and job.intent.on_conflict is OnConflict.REPLACE else "job exists"
