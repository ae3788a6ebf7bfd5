"""Decides whether and why a job has waited too long. ``why()`` and the monitoring rules share this logic."""

import math
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from datetime import datetime
from operator import attrgetter
from typing import Any
from uuid import UUID

from django.db.models import QuerySet

from django_backwave import conf
from django_backwave.client import discovery
from django_backwave.core import celery
from django_backwave.core.bounds import LATE_HANDLER_SECONDS
from django_backwave.core.bridge import DELIVER, PUBLISH
from django_backwave.models import Job, Worker
from django_backwave.models.fields import timestamp_order
from django_backwave.monitoring.reads.waits import progress
from django_backwave.reasons import Reason
from django_backwave.store.reads.pauses import seconds_since
from django_backwave.why_messages import build_reason

#: An unroutable job under a limit stops counting as unroutable once it has been due for this many seconds.
#: By then it is waiting for its limit, and only its next start will show whether a worker can run it.
UNROUTABLE_IN_LANE_SECONDS = 30.0

#: The number of longest-running jobs that are examined for progress.
MAX_RUNNING_JOBS = 1_000

#: Maps the built-in jobs that deliver the outbox and publish to RabbitMQ to the reason code for their delay.
#: During an outage these jobs are postponed repeatedly, so their due time doesn't show the delay.
POSTPONED_JOB_CODES = {DELIVER: "undelivered", PUBLISH: "unsent"}


def is_wait_too_long(
    queue: str | None, waited: float, *, is_progressing: bool, needs_worker: bool = True
) -> bool:
    """Whether a wait needs attention. ``is_progressing`` refers to the work that causes the wait."""
    if needs_worker:
        waited -= conf.allowed_worker_gap()
    is_stuck = not is_progressing and waited > conf.threshold("max_standstill", queue)
    return is_stuck or waited > conf.threshold("max_due_age", queue)


def unserved_reason(workers: Sequence[Worker], queue: str, name: str) -> Reason | None:
    """Return the reason why no live worker can run a job, or None if one can."""
    serving = [each for each in workers if each.serves(queue)]
    if not serving:
        return build_reason("queue-unserved", queue=queue)
    if any(name in each.names for each in serving):
        return None
    elsewhere = any(name in each.names for each in workers)
    return build_reason("name-unknown/here" if elsewhere else "name-unknown", queue=queue, name=name)


def busy_slots_reason(
    workers: Sequence[Worker], leases: Sequence[Any], at: datetime, *, stalled: Collection[UUID] = ()
) -> Reason | None:
    """If these workers have no free slot, return a reason that names their longest-running job.

    A job in ``stalled`` is named in preference, because the reason advises restarting that job's worker.
    """
    held = Counter(each.worker for each in leases)
    if any(each.free_slots(held[each.name]) for each in workers):
        return None
    slots, names = sum(each.concurrency for each in workers), {each.name for each in workers}
    started = [each for each in leases if each.worker in names and each.started_at is not None]
    if not started:
        return build_reason("slots-busy", slots=slots)
    started.sort(key=attrgetter("started_at"))
    job = next((each for each in started if each.id in stalled), started[0])
    wording = "slots-busy/by" if job is started[0] else "slots-busy/stalled"
    return build_reason(
        wording, slots=slots, job=str(job.id), name=job.name, seconds=seconds_since(job.started_at, at)
    )


def no_progress_reasons(jobs: QuerySet[Any], at: datetime) -> Iterator[tuple[Job, Reason]]:
    """Yield each running job without a timeout, with a reason that says how long it has shown no progress."""
    rows: Any = jobs.filter(lease_expires_at__gt=at, timeout_seconds=None, started_at__isnull=False)
    rows = rows.only("name", "queue", "worker", "schema", "started_at", "progress")
    unlimited = [
        job
        for job in rows.order_by(timestamp_order("started_at"))[:MAX_RUNNING_JOBS]
        # Skip Celery tasks with a time limit, which is in the task's definition and not in the job's row.
        if job.started_at
        and (job.schema != celery.SCHEMA or discovery.task_for_name(job.name).timeout is None)
    ]
    since_step = progress.seconds_since_step([job.pk for job in unlimited], at, using=jobs.db)
    for job in unlimited:
        seconds = min(progress.seconds_since_report(job, at), since_step.get(job.pk, math.inf))
        yield (
            job,
            build_reason("no-progress", job=str(job.pk), name=job.name, worker=job.worker, seconds=seconds),
        )


def overrunning_handler_reasons(workers: Sequence[Worker]) -> list[Reason]:
    """Return a reason per handler that has kept its slot long after its attempt ended, the longest first."""
    found = [
        build_reason("slot-kept", worker=worker.name, job=each.job, name=each.name, seconds=each.seconds)
        for worker in workers
        for each in worker.unleased_handlers
        if each.seconds > LATE_HANDLER_SECONDS
    ]
    return sorted(found, key=lambda each: -each.values["seconds"])
