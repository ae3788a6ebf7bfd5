"""The outbox: writes a job to the caller's database, and delivers it to the jobs' database later (G18).

A *delivery* is an ordinary job that carries a prepared enqueue and has the same id as the job to deliver.
Repeating a delivery therefore never creates a second job.
"""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import NoReturn

from django.db import connections

from django_backwave import conf, mistakes, shards
from django_backwave.base.ids import timestamp_of_id
from django_backwave.base.task_types import AnyTask
from django_backwave.base.timestamps import to_utc
from django_backwave.client import results
from django_backwave.client.backend_lookup import DEFAULT_BACKEND
from django_backwave.client.builtin_jobs import builtin_job, insert, new_job
from django_backwave.client.context import JobContext
from django_backwave.client.prepared import PreparedEnqueue, to_prepared_enqueue
from django_backwave.client.receipts import EnqueueTracker
from django_backwave.conf import all_job_databases, usual_database
from django_backwave.core import task_header
from django_backwave.core.bridge import DELIVER, OUTBOX, snooze_seconds
from django_backwave.core.keys import OnConflict, OutboxCall
from django_backwave.core.latches import Parent, ParentInShard
from django_backwave.core.states import JobState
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
from django_backwave.logs import get_logger
from django_backwave.store.database import clock
from django_backwave.store.database.errors import is_outage, one_line_message
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.database.sqlite_write_lock import take_sqlite_write_lock
from django_backwave.store.database.transactions import closing_lost_connection
from django_backwave.store.database.unresponsive import fail_if_unresponsive
from django_backwave.store.enqueue import outbox as store
from django_backwave.store.enqueue.enqueue import refuse_expiry_before_due
from django_backwave.store.latches import find_shard
from django_backwave.store.reads import outbox

logger = get_logger("worker")

#: How long after the enqueue a job can still be delivered. Measured by the caller's clock, because the jobs'
#: database may be unreachable.
DELIVERABLE_FOR = timedelta(days=7)

#: The maximum delay between two delivery attempts while the jobs' database is unreachable.
MAX_SNOOZE_SECONDS = 60.0


def enqueue(
    task: AnyTask, jobs: Sequence[NewJob], tracker: EnqueueTracker, *, backend: str, using: str, to: str
) -> results.Enqueued:
    """Write jobs to the outbox in the database ``using``, for later delivery to the database ``to``.

    Returns results that describe the jobs as if they had been enqueued directly.
    """
    intent = jobs[0].intent
    if intent and intent.on_conflict in (OnConflict.REJECT, OnConflict.NEW_GENERATION):
        raise InvalidJob(
            f"{task.module_path} can't have both outbox and on_conflict={intent.on_conflict.value!r}: the "
            "key is checked after your call has returned. Use on_conflict='return'."
        )
    if using not in (*conf.value("OTHER_DATABASES"), *all_job_databases()):
        mistakes.warn(
            "unwatched_outbox",
            jobs[0].name,
            f"{jobs[0].name} goes through the outbox {using!r}, in which monitoring, why() and wait() don't "
            f'look, so a stuck delivery would go unnoticed. Add {using!r} to BACKWAVE["OTHER_DATABASES"].',
        )
    at = timestamp_of_id(jobs[0].id)
    refuse_expiry_before_due(jobs, at)
    with closing_lost_connection(using):
        if jobs[0].after:
            take_sqlite_write_lock(using)
        outstanding = outbox.outstanding_deliveries([each.id for each in jobs[0].after], using=using)
    without_shard = [each.id for each in jobs[0].after if not isinstance(each, ParentInShard)]
    find_shard.refuse_parents_in_other_shards(jobs[0].name, without_shard, using=to)
    after = tuple(map(Parent, outstanding))
    deliveries = [_build_delivery(job, at, backend, after, shards.alias_if_sharded(to)) for job in jobs]
    if intent or after:
        tracker.before_send(
            using, lambda: [to_prepared_enqueue(each, DEFAULT_BACKEND, database=using) for each in deliveries]
        )
        written_at = store.insert_deliveries(deliveries, jobs, using=using)
    else:
        written_at = insert(deliveries, tracker, using=using)
    receipt = tracker.record_write(jobs[0].id)
    return results.Enqueued(task, jobs, written_at, backend=backend, receipt=receipt, using=to)


def _build_delivery(
    job: NewJob, at: datetime, backend: str, after: tuple[Parent, ...], to: str | None
) -> NewJob:
    """Build the outbox job (the "delivery") that will enqueue ``job`` in the jobs' database.

    ``after`` lists the deliveries of the job's parents. They must succeed first, whatever ``if_failed`` says.
    """
    # Make a relative expiry absolute now. Otherwise it would count from the delivery, not from the enqueue.
    job = job._replace(expires=job.expires_at(at))
    prepared = PreparedEnqueue(job=job, backend=backend, until=at + DELIVERABLE_FOR, database=to)
    headers = task_header.remove_from_headers(job.headers)
    return new_job(deliver, prepared.dumps(), id=job.id, headers=headers, after=after)


@builtin_job(DELIVER, OUTBOX, give_up_on=(InvalidJob, KeyConflict, OperationMismatch))
def deliver(context: JobContext, text: str) -> str:
    """Enqueue the job in the jobs' database, and return its id there."""
    prepared = PreparedEnqueue.loads(text)
    target = prepared.database or usual_database()
    if target not in all_job_databases():
        # LookupError is retried, because a deploy in progress may add the shard.
        raise LookupError(
            f'The job is for {target!r}, which is not in BACKWAVE["SHARDS"], so no worker would run it. List '
            "that shard again, or cancel this delivery and enqueue the job in another."
        )
    _snooze_until_parents_delivered(prepared, context.database)
    try:
        # Fail fast if the target database hangs. Otherwise deliveries could fill all of this worker's slots.
        with fail_if_unresponsive(target):
            if outbox.find_delivery(prepared.job.id, using=target) is not None:
                raise GiveUp(f"The outbox is in the jobs' own database, {target!r}. Enqueue without outbox=.")
            with shards.in_database(target):  # receivers of task_enqueued should see the job's database
                result = replace(prepared, job=_job_to_deliver(prepared, context, target)).enqueue()
    except OperationExpired as error:
        raise GiveUp(
            f"{prepared.job_name} was not delivered by {prepared.until:%Y-%m-%d %H:%M} UTC. Enqueue it "
            "again if it is still wanted."
        ) from error
    except Exception as error:
        if isinstance(error, EnqueueOutcomeUnknown) or is_outage(error):
            _snooze_delivery(context, target, error)
        raise
    failpoint("deliver: enqueued")
    return result.id


def _snooze_until_parents_delivered(prepared: PreparedEnqueue, using: str) -> None:
    """Raise Snooze while any of the job's parents has not yet been delivered from the outbox.

    Normally a delivery doesn't start before its parents' deliveries, because it was enqueued with ``after``.
    A stored delivery may lack that link, for example if the parent's delivery was not yet visible.
    """
    outstanding = outbox.outstanding_deliveries([each.id for each in prepared.job.after], using=using)
    if not outstanding or clock.read(using) > prepared.until:
        return
    for id, state in outstanding.items():
        if state is JobState.CANCELLED:
            raise GiveUp(f"The delivery of its parent {id} was cancelled. Requeue that one, and then this.")
    raise Snooze(MAX_SNOOZE_SECONDS if any(state.is_terminal for state in outstanding.values()) else 1)


def _job_to_deliver(prepared: PreparedEnqueue, context: JobContext, target: str) -> NewJob:
    """Return the job to enqueue in the jobs' database.

    A parent that its unique key merged into an existing job is replaced by that job. A job with a key also
    gets the time of the original enqueue call.
    """
    job = prepared.job
    ids = outbox.resulting_job_ids([each.id for each in job.after], using=target)
    job = job._replace(after=tuple(each._replace(id=ids[each.id]) for each in job.after))
    if job.intent is None:
        return job
    # Translate the time of the original enqueue to the target database's clock, which may differ from the
    # outbox's: subtract the enqueue's age from the target's current time. The outbox's clock is read first,
    # so the gap between the two reads can only make the result later, never earlier.
    at = to_utc(context._claimed.enqueued_at)
    age = clock.read(context.database) - at
    call = OutboxCall(at, job.id, here=clock.read(target) - age, until=prepared.until)
    return job._replace(intent=job.intent._replace(call=call))


def _snooze_delivery(context: JobContext, target: str, error: Exception) -> NoReturn:
    line = "action=delivery_put_off job=%s database=%s error=%s: %s"
    logger.warning(line, context.job_id, target, type(error).__name__, one_line_message(error))
    connections[target].close()  # after a failover, the connection may still point to the old server
    raise Snooze(
        snooze_seconds(context.attempt, longest=MAX_SNOOZE_SECONDS, jitter=clock.random_fraction())
    ) from error
