"""Ends jobs."""

from __future__ import annotations

from datetime import datetime
from itertools import starmap
from typing import TYPE_CHECKING, NamedTuple
from uuid import UUID

from django_backwave.core.outcome import EXPIRED_CAUSE
from django_backwave.core.states import CANCELLED, PENDING
from django_backwave.models import Job
from django_backwave.store.database import notify

if TYPE_CHECKING:
    from collections.abc import Sequence


class Late(NamedTuple):
    """A job whose time to start was over: it is CANCELLED, and never ran in this attempt."""

    job_id: UUID
    name: str


def cancel_late(job_ids: Sequence[UUID], *, at: datetime, using: str) -> list[Late]:
    """Cancel jobs that were READY or WAITING just now, and late, and locked if they could be; return them."""
    if not job_ids:
        return []
    ended = {"state": CANCELLED, "finished_at": at, "cause": EXPIRED_CAUSE}
    jobs = Job.objects.using(using).filter(pk__in=job_ids, expires_at__lte=at)
    jobs.filter(state__in=PENDING).update(**ended, **notify.telling(using))
    # Read back: where they could not be locked, somebody else may have been quicker.
    return list(starmap(Late, jobs.filter(**ended).values_list("pk", "name")))
