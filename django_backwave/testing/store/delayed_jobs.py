"""Finds the jobs that wait for their due time, and hides some of them from claims for a while."""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from itertools import batched
from uuid import UUID

from django.db.models import F, QuerySet

from django_backwave.core.states import PENDING
from django_backwave.models import Job

#: The due time of a hidden job.
_NEVER = datetime(3000, 1, 1, tzinfo=UTC)

_IDS_PER_STATEMENT = 500


def due_between(start: datetime, end: datetime, *, using: str) -> list[tuple[UUID, datetime]]:
    """Return the id and due time of each job that comes due after ``start``, and by ``end``."""
    return list(_pending(using).filter(due_at__gt=start, due_at__lte=end).values_list("pk", "due_at"))


def overdue(now: datetime, *, using: str) -> list[tuple[UUID, datetime]]:
    """Return the id and due time of each job that is due, and wasn't at its enqueue."""
    jobs = _pending(using).filter(due_at__lte=now, due_at__gt=F("enqueued_at"))
    return list(jobs.values_list("pk", "due_at"))


def hide(job_ids: Iterable[UUID], *, using: str) -> None:
    """Move the due times of jobs out of every claim's reach."""
    for batch in batched(job_ids, _IDS_PER_STATEMENT):
        _pending(using).filter(pk__in=batch).update(due_at=_NEVER)


def restore(due_times: Mapping[UUID, datetime], *, using: str) -> None:
    """Undo ``hide()``, except for the jobs that have got another due time since."""
    for job_id, due_at in due_times.items():
        Job.objects.using(using).filter(pk=job_id, due_at=_NEVER).update(due_at=due_at)


def _pending(using: str) -> QuerySet[Job]:
    return Job.objects.using(using).filter(state__in=PENDING)
