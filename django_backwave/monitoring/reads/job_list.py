"""Selects and counts jobs for the admin's list, at a cost that does not grow with their number."""

from typing import Any
from uuid import UUID

from django.db.models import Count, F, OuterRef, Q, QuerySet, Subquery

from django_backwave.core.limiting.limits import lane_of
from django_backwave.core.states import PENDING, JobState
from django_backwave.models import Attempt, Job
from django_backwave.models.fields import timestamp_order
from django_backwave.store.common.pending_jobs import waiting_jobs
from django_backwave.store.common.tags import find_jobs_by_tag
from django_backwave.store.reads.failures import error_class_expression
from django_backwave.store.reads.queues import BoundedCount

#: The maximum number of jobs that are counted per state.
MAX_COUNTED = 1_000

#: The maximum number of jobs that are scanned for a user who may see only some jobs.
MAX_SCANNED = 5_000

#: Up to this many (queue, priority) pairs are counted one by one. With more, all ready jobs form one sample.
MAX_QUEUE_PRIORITY_PAIRS = 60

#: The number of newest rows that are searched for errors and tags.
RECENT_ROWS = 1_000


def lane_condition(lane: str) -> Q:
    """Return the condition that a job is in a lane, ``limit/tenant``, or in any lane of a ``limit``."""
    if "/" in lane:
        return Q(lane=lane)
    # Match the prefix "limit/" with a range, whose end is "limit0" because "0" is the character after "/".
    # Unlike LIKE, a range uses the index and is case-sensitive on every database.
    return Q(lane__gte=lane_of(lane), lane__lt=f"{lane}0")


def first_waiting_ids(where: Q, *, most: int, using: str) -> list[UUID]:
    """Return the ids of the first waiting jobs, in index order, that meet a condition on queue and lane."""
    jobs = waiting_jobs(using).filter(where)
    return list(jobs.order_by("queue").values_list("pk", flat=True)[:most])


def count_in_state(state: JobState, limited_to: QuerySet[Job] | None, *, using: str) -> BoundedCount:
    """Count the jobs of a state, or those of them that are in ``limited_to``."""
    jobs = _jobs_in_index_order(state, using)
    if limited_to is None:
        number, is_all = jobs[: MAX_COUNTED + 1].count(), True
    else:
        own = Subquery(limited_to.filter(pk=OuterRef("pk")).order_by().values("pk")[:1])
        found = jobs.annotate(own=own)[: MAX_SCANNED + 1].aggregate(seen=Count("pk"), number=Count("own"))
        number, is_all = found["number"], found["seen"] <= MAX_SCANNED
    return BoundedCount(value=min(number, MAX_COUNTED), more=number > MAX_COUNTED or not is_all)


def _jobs_in_index_order(state: JobState, using: str) -> QuerySet[Job]:
    """Return the jobs in a state, sorted so that the query uses an index instead of scanning the table."""
    jobs = Job.objects.using(using).filter(state=state.value)
    if state in PENDING:
        return jobs.order_by("queue")
    column = "finished_at" if state.is_terminal else "lease_expires_at"
    return jobs.order_by(timestamp_order(column, descending=True))


def recent_errors(visible: QuerySet[Job]) -> set[str]:
    """Return the dotted error classes of the visible jobs among the newest dead letters and attempts."""
    dead: Any = _jobs_in_index_order(JobState.DEAD_LETTERED, visible.db)
    attempts = Attempt.objects.using(visible.db).order_by("-pk")
    ids = {*dead.values_list("pk", flat=True)[:RECENT_ROWS]}
    ids |= {pk for pk, error in attempts.values_list("job_id", "error_class")[:RECENT_ROWS] if error}
    own = list(visible.filter(pk__in=ids).order_by().values_list("pk", flat=True))
    last = Attempt.objects.using(visible.db).filter(job_id__in=own, number=F("job__attempt"))
    return set(last.values_list(error_class_expression(), flat=True)) - {""}


def has_job_with_tag(visible: QuerySet[Job], key: str, value: str) -> bool:
    """Whether ``visible`` contains one of the newest jobs that have this tag."""
    return visible.filter(pk__in=find_jobs_by_tag(key, value, limit=RECENT_ROWS, using=visible.db)).exists()
