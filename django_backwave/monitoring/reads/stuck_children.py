"""Finds the children that won't start by themselves. Each query reads a bounded number of rows."""

from collections import Counter
from collections.abc import Collection
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from django.db import connections
from django.db.models import OuterRef, Q, Subquery

from django_backwave.base.durations import seconds_between
from django_backwave.core.latches import BLOCKING, HOLD, IfFailed, concerned
from django_backwave.core.states import GIVEN_UP, REQUEUEABLE, TERMINAL, WAITING
from django_backwave.models import Job
from django_backwave.monitoring.reads import sequences
from django_backwave.monitoring.reads.backlog import Counts
from django_backwave.store.latches import queries
from django_backwave.store.reads.queues import Number

#: The maximum number of workflow levels that are counted. Each level takes one statement.
MOST_LEVELS = 20


class Forgotten(NamedTuple):
    """The children that wait although no parent holds them.

    ``stranded`` children have no shut latch, or a parent that is gone. ``unnotified`` maps each child whose
    parent has ended to the seconds since then. ``more`` means that not all waiting children were checked.
    """

    stranded: list[UUID]
    untold: dict[UUID, float]
    more: bool = False


def forgotten(at: datetime, *, most: int, using: str) -> Forgotten:
    """Check the first ``most`` waiting children, and return those that no parent holds any more."""
    waiting = Job.objects.using(using).filter(queries.AFTER_OTHERS)
    first = list(waiting.order_by("queue").values_list("pk", "sequence")[: most + 1])
    first, more = first[:most], len(first) > most
    unnotified = sequences.unfreed_heads({name for _, name in first if name}, at, using=using)
    ids = [pk for pk, name in first if not name]
    if not ids:
        return Forgotten([], unnotified)
    shut = queries.shut(using).alias(state=queries.column_of("parent_id"))
    due = Q()
    for state in sorted(TERMINAL):
        due |= Q(state=state.value, if_failed__in=concerned(state))
    # Latches and the job's state are read in one statement, because a worker may be freeing the job now.
    sample: Any = waiting.filter(pk__in=ids).alias(
        shut=queries.any_of(shut, "child_id"),
        lost=queries.any_of(shut.filter(state=None, fresh=None), "child_id"),
    )
    stranded = sample.filter(Q(shut=None) | Q(lost__isnull=False)).values_list("pk", flat=True)
    ends = shut.filter(due, child_id__in=ids).annotate(
        end=queries.column_of("parent_id", "finished_at"),
        child_due_at=queries.column_of("child_id", "due_at"),
        child_state=queries.column_of("child_id"),
    )
    rows = ends.filter(child_state=WAITING).values_list("child_id", "end", "child_due_at")
    for child, end, due_at in rows[:most]:
        # A child that was enqueued or requeued after its parent's end has waited only since then.
        seconds = min(seconds_between(end or due_at, at), seconds_between(due_at, at))
        unnotified[child] = max(seconds, unnotified.get(child, seconds))
    return Forgotten(sorted(stranded), unnotified, more)


def held(*, most: int, using: str, by: Collection[int] = REQUEUEABLE) -> Counts:
    """Count the jobs that wait for a parent, or for a sequence's head, in one of the states ``by``."""
    latches = _holding(using, by).values("child_id", "queue")[: most + 1]
    sql, params = latches.query.get_compiler(using).as_sql()
    with connections[using].cursor() as cursor:
        cursor.execute(
            f"SELECT queue, COUNT(DISTINCT child_id), COUNT(*) FROM ({sql}) held GROUP BY queue",
            params,
        )
        found = cursor.fetchall()
    counts = Counter({queue: jobs for queue, jobs, _ in found})
    rows_read = sum(row[2] for row in found)
    if GIVEN_UP.intersection(by):  # a cancelled job holds no sequence
        queues = sequences.held(using=using).values_list("queue", flat=True)[: most + 1]
        counts += Counter(queues)
        rows_read += len(queues)
    return Counts(counts, rows_read > most)


def first_held(queue: str, *, most: int, using: str) -> list[UUID]:
    """Return some jobs of a queue that wait for a failed parent. A job is listed once per such parent."""
    return list(_holding(using).filter(queue=queue).values_list("child_id", flat=True)[:most])


def one_held(queue: str, *, using: str) -> UUID | None:
    """Return a job of a queue that waits for a failed parent, or behind a dead letter in its sequence."""
    found = first_held(queue, most=1, using=using)
    found = found or sequences.held(using=using).filter(queue=queue).values_list("job_id", flat=True)[:1]
    return next(iter(found), None)


def count_descendants(job_ids: Collection[UUID], *, have_failed: bool, most: int, using: str) -> Number:
    """Count the jobs that wait for ``job_ids``, directly or indirectly. Reads about ``most`` latches.

    ``have_failed`` means that these jobs have ended, and so hold only the children that require a success.
    """
    holding = queries.shut(using).alias(state=queries.column_of("child_id")).filter(state=WAITING)
    latches = holding.filter(if_failed__in=(IfFailed.WAIT, HOLD)) if have_failed else holding
    level, found, unread = set(job_ids), set[UUID](), most
    if have_failed:
        found = set(sequences.held(by=job_ids, using=using).values_list("job_id", flat=True)[: most + 1])
        if len(found) > most:
            return Number(value=most, more=True)
    for _ in range(MOST_LEVELS):
        ids = list(latches.filter(parent_id__in=level).values_list("child_id", flat=True)[: unread + 1])
        level = set(ids[:unread]).difference(found, job_ids)
        found |= level
        if len(ids) > unread or not level:
            return Number(value=len(found), more=len(ids) > unread)
        latches, unread = holding, unread - len(ids)
    return Number(value=len(found), more=True)


def _holding(using: str, states: Collection[int] = REQUEUEABLE) -> Any:
    """Return the shut latches of failed parents, with the ``queue`` of each child that waits.

    The query starts from the parents. Starting from the children, the database would read all of them.
    """
    jobs = Job.objects.using(using)
    failed = jobs.filter(latching=BLOCKING, state__in=states).values("pk")
    waiting = jobs.filter(pk=OuterRef("child_id"), state=WAITING)
    latches = (
        queries.shut(using).filter(parent_id__in=failed).annotate(queue=Subquery(waiting.values("queue")))
    )
    return latches.filter(queue__isnull=False)
