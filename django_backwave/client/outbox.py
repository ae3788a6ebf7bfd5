"""The outbox: a job that is written beside the caller's rows, and delivered to the jobs' database (G18).

It is a prepared enqueue inside an ordinary job of the same id, so a repeated delivery makes no second job.
"""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import NoReturn

from django.db import connections

from django_backwave.client import results
from django_backwave.client.builtin import builtin, insert, new_job
from django_backwave.client.context import JobContext
from django_backwave.client.prepared import PreparedEnqueue
from django_backwave.client.receipts import Enqueuing
from django_backwave.compat import AnyTask
from django_backwave.conf import jobs_database
from django_backwave.core.bridge import DELIVER, OUTBOX, snooze_after
from django_backwave.core.keys import OnConflict
from django_backwave.core.work import NewJob
from django_backwave.exceptions import (
    EnqueueOutcomeUnknown,
    GiveUp,
    InvalidJob,
    KeyConflict,
    OperationExpired,
    OperationMismatch,
    Snooze,
)
from django_backwave.ids import made_at
from django_backwave.logs import get_logger
from django_backwave.store.database import clock
from django_backwave.store.database.errors import is_outage, one_line
from django_backwave.store.database.failpoint import passing
from django_backwave.store.enqueue import refuse_never_due
from django_backwave.store.reads import outbox

logger = get_logger("worker")

#: How long after the enqueue a job can be delivered. It counts by the caller's clock: the jobs' database may
#: be away.
DELIVERABLE_FOR = timedelta(days=7)

#: The most seconds between two tries while the jobs' database is away.
LONGEST_SNOOZE = 60.0


def enqueue(
    task: AnyTask, jobs: Sequence[NewJob], told: Enqueuing, *, backend: str, using: str
) -> results.Enqueued:
    """Write jobs to the outbox of a database, and return the results that they will have."""
    intent = jobs[0].intent
    if intent and intent.on_conflict in (OnConflict.REJECT, OnConflict.NEW_GENERATION):
        raise InvalidJob(
            f"{task.module_path} can't have both outbox and on_conflict={intent.on_conflict.value!r}: the "
            "key is checked after your call has returned. Use on_conflict='return'."
        )
    at = made_at(jobs[0].id)
    refuse_never_due(jobs, at)
    written_at = insert([_carrier(job, at, backend) for job in jobs], told, using=using)
    return results.Enqueued(task, jobs, written_at, backend=backend, receipt=told.receipt(jobs[0].id))


def _carrier(job: NewJob, at: datetime, backend: str) -> NewJob:
    job = job._replace(expires=job.expires_at(at))  # or its seconds would count from the delivery
    prepared = PreparedEnqueue(job=job, backend=backend, until=at + DELIVERABLE_FOR)
    return new_job(deliver, prepared.dumps(), id=job.id, headers=job.headers)


@builtin(DELIVER, OUTBOX, give_up_on=(InvalidJob, KeyConflict, OperationMismatch))
def deliver(context: JobContext, text: str) -> str:
    """Enqueue the job in the jobs' database, and return its id there."""
    prepared, home = PreparedEnqueue.loads(text), jobs_database()
    parents = prepared.job.after
    if outbox.any_undelivered([each.id for each in parents], using=context.database):
        raise Snooze(1)
    try:
        if outbox.carrier(prepared.job.id, using=home) is not None:
            raise GiveUp(f"The outbox is in the jobs' own database, {home!r}. Enqueue without outbox=.")
        parents = tuple(each._replace(id=outbox.led_to(each.id, using=home)) for each in parents)
        result = replace(prepared, job=prepared.job._replace(after=parents)).enqueue()
    except OperationExpired as error:
        raise GiveUp(
            f"{prepared.job_name} was not delivered by {prepared.until:%Y-%m-%d %H:%M} UTC. Enqueue it "
            "again if it is still wanted."
        ) from error
    except Exception as error:
        if isinstance(error, EnqueueOutcomeUnknown) or is_outage(error):
            _put_off(context, home, error)
        raise
    passing("deliver: enqueued")
    return result.id


def _put_off(context: JobContext, home: str, error: Exception) -> NoReturn:
    line = "action=delivery_put_off job=%s database=%s error=%s: %s"
    logger.warning(line, context.job_id, home, type(error).__name__, one_line(error))
    connections[home].close()  # it may lead to a server that a failover has left behind
    raise Snooze(snooze_after(context.attempt, longest=LONGEST_SNOOZE, jitter=clock.chance())) from error
