"""Reads the jobs that are due, but wait for the older job with the same unique key that they replace.

The queries start from the older jobs, because searching the waiting jobs could mean reading millions of rows.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import batched
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import OuterRef, QuerySet, Subquery

from django_backwave.base.durations import seconds_between
from django_backwave.base.timestamps import to_utc
from django_backwave.core.latches import BLOCKING, BY_HAND, ORDER
from django_backwave.core.states import UNFINISHED
from django_backwave.models import Job, Key, Latch
from django_backwave.monitoring.reads.waits import backdated
from django_backwave.reasons import Reason
from django_backwave.store.latches import queries
from django_backwave.why_messages import build_reason


class KeyWait(NamedTuple):
    """A job that has been due for ``age`` seconds, but waits for ``older_id``, which has the same key."""

    job_id: UUID
    queue: str
    name: str
    older_id: UUID
    age: float

    def reason(self) -> Reason:
        """Return the reason for this wait. It omits the key, because keys contain argument values."""
        return build_reason("behind-key", name=self.name, job=str(self.older_id), seconds=self.age)


def find_waits(running: Iterable[UUID], at: datetime, *, most_parents: int, using: str) -> list[KeyWait]:
    """Return the jobs that wait for an older job with the same key.

    The older jobs that are examined are ``running``, and the ``most_parents`` oldest jobs with children.
    """
    # Jobs with children are examined even if they aren't running. Replacing such a job doesn't cancel its
    # retries, so the newer job also has to wait between the older job's attempts.
    parents = Job.objects.using(using).filter(latching=BLOCKING).order_by("pk").values_list("pk", flat=True)
    older_ids = {*running, *parents[:most_parents]}
    return [
        wait
        for batch in batched(older_ids, queries.BATCH_SIZE)
        for wait in _waits_from_latches(
            _same_key_ordering_latches(using).filter(parent_id__in=batch), at, using
        )
    ]


def waits_of_jobs(job_ids: Iterable[UUID], at: datetime, *, using: str) -> list[KeyWait]:
    """Return these jobs' waits for older jobs with the same key."""
    latches = _same_key_ordering_latches(using)
    return [
        wait
        for batch in batched(job_ids, queries.BATCH_SIZE)
        for wait in _waits_from_latches(latches.filter(child_id__in=batch), at, using)
    ]


def _same_key_ordering_latches(using: str) -> QuerySet[Latch]:
    """Return the latches that make a job wait for an older job with the same key.

    ``store/latches/generation_order.py`` writes these latches.
    """
    return Latch.objects.using(using).filter(ended_as=BY_HAND, if_failed=ORDER)


def _waits_from_latches(latches: QuerySet[Latch], at: datetime, using: str) -> list[KeyWait]:
    shut = queries.shut_latches(using).filter(child_id=OuterRef("child_id"), parent_id=OuterRef("parent_id"))
    holding: Any = latches.alias(
        shut=Subquery(shut.values("pk")[:1]),
        older_state=queries.related_job_column("parent_id"),
        state=queries.related_job_column("child_id"),
    ).filter(shut__isnull=False, older_state__in=UNFINISHED, state__in=UNFINISHED)
    holding = holding.annotate(older_start=queries.related_job_column("parent_id", "started_at"))
    pairs = list(holding.values_list("child_id", "parent_id", "older_start")[: queries.BATCH_SIZE])
    if not pairs:
        return []
    jobs = _load_due_unexpired_jobs([job_id for job_id, _, _ in pairs], at, using)
    undelayed = _ids_enqueued_without_delay(jobs.values(), using)
    waits = []
    for job_id, older_id, older_start in pairs:
        if job := jobs.get(job_id):
            since = backdated.waiting_since(job.due_at, job.enqueued_at, at)
            # Each enqueue that replaces the job resets its due_at, so a frequently enqueued key would never
            # look late. Measure from the first enqueue instead, or from the older job's start if later.
            if job_id in undelayed and older_start is not None:
                since = min(since, max(to_utc(job.enqueued_at), to_utc(older_start)))
            waits.append(KeyWait(job_id, job.queue, job.name, older_id, seconds_between(since, at)))
    return waits


def _load_due_unexpired_jobs(job_ids: Sequence[UUID], at: datetime, using: str) -> dict[UUID, Job]:
    # Filter in Python: in the query, these conditions could make the planner scan all waiting jobs.
    jobs = queries.jobs_by_id(job_ids, using).only(
        "queue", "name", "key", "enqueued_at", "due_at", "expires_at"
    )
    return {
        job.pk: job
        for job in jobs
        if to_utc(job.due_at) <= at and (job.expires_at is None or at < to_utc(job.expires_at))
    }


def _ids_enqueued_without_delay(jobs: Iterable[Job], using: str) -> set[UUID]:
    """Return the jobs whose latest enqueue had no ``run_after`` in the future."""
    by_key = {Key.id_of(job.queue, job.key or ""): job for job in jobs}
    written = Key.objects.using(using).filter(pk__in=by_key).values_list("pk", "written_at")
    return {
        by_key[key_id].pk
        for key_id, written_at in written
        if written_at is not None and to_utc(by_key[key_id].due_at) <= to_utc(written_at)
    }
