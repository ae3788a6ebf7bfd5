"""Classifies ready jobs into the phases due, retrying and scheduled, and counts them at a bounded cost.

The index that claims use separates due jobs from later ones. No index separates retrying jobs from scheduled
ones, so only the later jobs that come due first are examined. Retries are usually among them.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from datetime import datetime
from itertools import batched
from typing import Any, NamedTuple
from uuid import UUID

from django.db import connections
from django.db.models import Case, CharField, Exists, OuterRef, Q, QuerySet, Subquery, Value, When
from django.db.models.functions import Coalesce
from django.db.models.lookups import Exact, In, IsNull

from django_backwave.base.timestamps import to_utc
from django_backwave.core.states import PENDING, READY, AttemptOutcome, ReadyPhase
from django_backwave.core.steps import StepKind
from django_backwave.features.steps.store.marks import order_by_last_write
from django_backwave.models import Attempt, Job, Mark
from django_backwave.monitoring.reads import job_list
from django_backwave.monitoring.reads.disable_jit import without_jit
from django_backwave.store.common.pending_jobs import ready_jobs
from django_backwave.store.database import clock
from django_backwave.store.latches import queries
from django_backwave.store.reads import lookups
from django_backwave.store.reads.queues import BoundedCount

#: The phases, with "scheduled" left to those jobs that have not suspended themselves.
DETAILED_PHASES = (*(phase.value for phase in ReadyPhase), "sleeping", "awaiting-event", "snoozed")

type DueTimesByPhase = dict[str | None, dict[UUID, datetime]]


class _ReadyJobSample(NamedTuple):
    """A sorted queryset of ready jobs, the number of them to examine, and the phases that they can be in."""

    jobs: QuerySet[Job]
    limit: int
    phases: tuple[ReadyPhase, ...]


def due_condition(phase: ReadyPhase, now: datetime) -> Q:
    """Return the filter on ``due_at`` for a phase: due by now for the phase DUE, and otherwise due later."""
    return Q(due_at__lte=now) if phase is ReadyPhase.DUE else Q(due_at__gt=now)


def retry_condition(phase: ReadyPhase) -> Q:
    """Return the filter that separates retrying jobs from scheduled ones. No index supports it."""
    return Q() if phase is ReadyPhase.DUE else Q(Exact(_retrying_or_scheduled_case(), phase.value))


def _retrying_or_scheduled_case() -> Case:
    """Return the SQL expression for the phase of a ready job that is not due."""
    retrying, scheduled = Value(ReadyPhase.RETRYING.value), Value(ReadyPhase.SCHEDULED.value)
    return Case(
        When(unroutable_since__isnull=False, then=retrying),
        When(failures=0, then=scheduled),  # most jobs match here, so their attempts needn't be read
        # A job with earlier failures is scheduled, and not retrying, if its last attempt snoozed or slept.
        When(_has_snoozed_last(), then=scheduled),
        default=retrying,
    )


def _has_snoozed_last() -> Exact:
    last_attempt = Attempt.objects.filter(job_id=OuterRef("pk"), number=OuterRef("attempt"))
    outcome = Coalesce(Subquery(last_attempt.values("outcome")), Value(""), output_field=CharField())
    return Exact(outcome, AttemptOutcome.SNOOZED.value)


def is_sleeping(now: datetime) -> Q:
    """Return the condition that a job has a sleep that "run now" would end early.

    Such a job needn't be suspended. After a requeue it is due, and may fail or wait for a limit before its
    handler reaches the sleep again.
    """
    return Q(Exists(_unfinished_sleeps(now)), state__in=sorted(PENDING))


def _unfinished_sleeps(now: datetime) -> QuerySet[Mark]:
    sleeps = Mark.objects.filter(job_id=OuterRef("pk"), kind=StepKind.SLEEP, done_at=None)
    return sleeps.exclude(until__lte=now)


def detailed_phase_expression(now: datetime) -> Case:
    """Return the SQL expression for a job's entry of ``DETAILED_PHASES``; NULL unless ready or sleeping."""
    open_steps = Mark.objects.filter(job_id=OuterRef("pk"), kind__isnull=False, done_at=None)
    step_kind = Subquery(order_by_last_write(open_steps).reverse().values("kind")[:1])
    return Case(
        When(is_sleeping(now), then=Value("sleeping")),
        When(~Q(state=READY), then=None),
        When(due_at__lte=now, then=Value(ReadyPhase.DUE.value)),
        When(retry_condition(ReadyPhase.RETRYING), then=Value(ReadyPhase.RETRYING.value)),
        When(Exact(step_kind, StepKind.RECEIVE.value), then=Value("awaiting-event")),
        When(_has_snoozed_last(), then=Value("snoozed")),
        default=Value(ReadyPhase.SCHEDULED.value),
        output_field=CharField(),
    )


def in_detailed_phases(phases: Collection[str], now: datetime) -> Q:
    """Return the condition that a job is in one of these ``DETAILED_PHASES``. No index supports it."""
    return Q(In(detailed_phase_expression(now), list(phases)))


def _phase_expression(now: datetime) -> Case:
    return Case(
        When(due_at__lte=now, then=Value(ReadyPhase.DUE.value)), default=_retrying_or_scheduled_case()
    )


def phases_of(jobs: Collection[Job], *, using: str, now: datetime | None = None) -> dict[UUID, ReadyPhase]:
    """Return the phase of each of these jobs that is ready."""
    return phases_by_id([job.pk for job in jobs if job.state == READY], using=using, now=now)


def phases_by_id(ids: Collection[UUID], *, using: str, now: datetime | None = None) -> dict[UUID, ReadyPhase]:
    """Return the phase of each job with one of these ids that is ready."""
    if not ids:
        return {}
    # Filter only by primary key: with a condition on the state, SQLite would scan all ready jobs.
    found = Job.objects.using(using).filter(pk__in=ids).order_by()
    rows = found.values_list("pk", "state", _phase_expression(now or clock.read(using)))
    return {pk: ReadyPhase(phase) for pk, state, phase in rows if state == READY}


def due_times_by_phase(ids: Collection[UUID], *, using: str) -> DueTimesByPhase:
    """Group these jobs' due times by their entry of ``DETAILED_PHASES``, or None if they have none.

    A sleeping job counts as due at the end of its sleep.
    """
    found: DueTimesByPhase = {}
    now = clock.read(using)
    due_time = Coalesce(Subquery(_unfinished_sleeps(now).order_by("-until").values("until")[:1]), "due_at")
    for batch in batched(ids, queries.BATCH_SIZE):
        rows = queries.jobs_by_id(batch, using).values_list("pk", detailed_phase_expression(now), due_time)
        for pk, phase, due_at in rows:
            found.setdefault(phase, {})[pk] = to_utc(due_at)
    return found


def count_phases(limited_to: QuerySet[Job] | None, *, using: str) -> dict[ReadyPhase, BoundedCount]:
    """Count the ready jobs of each phase, or those of them that are in ``limited_to``."""
    now = clock.read(using)
    ranges = _build_ready_job_samples(now, is_limited=limited_to is not None, using=using)
    examined, counts = Counter[int](), Counter[str]()
    for position, phase, count in _count_phases_in_samples(ranges, now, limited_to, using=using):
        examined[position] += count
        counts[phase] += count
    cut_off = [each for position, each in enumerate(ranges) if examined[position] > each.limit]
    return {
        phase: BoundedCount(
            value=min(counts[phase], job_list.MAX_COUNTED),
            more=counts[phase] > job_list.MAX_COUNTED or any(phase in each.phases for each in cut_off),
        )
        for phase in ReadyPhase
    }


def _build_ready_job_samples(now: datetime, *, is_limited: bool, using: str) -> list[_ReadyJobSample]:
    """Return two samples per queue and priority: its due jobs, and its later jobs.

    Each sample has its own row limit, so that one large backlog doesn't keep other jobs from being counted.
    """
    pairs = lookups.ready_queue_priorities(limit=job_list.MAX_QUEUE_PRIORITY_PAIRS + 1, using=using)
    if len(pairs) > job_list.MAX_QUEUE_PRIORITY_PAIRS:
        return [_ReadyJobSample(ready_jobs(using).order_by("queue"), job_list.MAX_SCANNED, tuple(ReadyPhase))]
    ranges = []
    for queue, priority in pairs:
        jobs = ready_jobs(using).filter(queue=queue, priority=priority).order_by("due_at")
        share = max(job_list.MAX_COUNTED, job_list.MAX_SCANNED // len(pairs))
        most_due = share if is_limited else job_list.MAX_COUNTED
        ranges += [
            _ReadyJobSample(jobs.filter(due_at__lte=now), most_due, (ReadyPhase.DUE,)),
            _ReadyJobSample(jobs.filter(due_at__gt=now), share, (ReadyPhase.RETRYING, ReadyPhase.SCHEDULED)),
        ]
    return ranges


def _count_phases_in_samples(
    ranges: Sequence[_ReadyJobSample], now: datetime, limited_to: QuerySet[Job] | None, *, using: str
) -> list[tuple[int, str, int]]:
    """Return (index in ``ranges``, phase, count) rows. Jobs outside ``limited_to`` get the phase ""."""
    if not ranges:
        return []
    selects, params = [], list[Any]()
    for position, each in enumerate(ranges):
        # If the range has only one phase, select it as a constant, which allows an index-only scan.
        phase: Any = Value(each.phases[0].value) if len(each.phases) == 1 else _phase_expression(now)
        if limited_to is not None:
            visible = Subquery(limited_to.filter(pk=OuterRef("pk")).order_by().values("pk")[:1])
            phase = Case(When(IsNull(visible, False), then=phase), default=Value(""))
        first = each.jobs.values(phase=phase)[: each.limit + 1]
        sql, values = first.query.get_compiler(using).as_sql()
        selects.append(f"SELECT {position}, phase, COUNT(*) FROM ({sql}) examined GROUP BY phase")
        params += values
    # The ORM can't make a union of sliced queries on SQLite.
    with without_jit(using), connections[using].cursor() as cursor:
        cursor.execute(" UNION ALL ".join(selects), params)
        return list(cursor.fetchall())
