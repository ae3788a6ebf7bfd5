"""What a job that is requeued or copied keeps of the original: its earliest time and its parents."""

from collections import defaultdict
from collections.abc import Collection
from datetime import datetime
from typing import Any
from uuid import UUID

from django.db.models import Q
from django.db.models.functions import Coalesce

from django_backwave.base.instants import to_utc
from django_backwave.core.latches import HOLD, IfFailed, Parent
from django_backwave.models import Job, Latch
from django_backwave.store.latches import rows


def too_early(at: Any) -> Q:
    """Return the condition that a job has never started, and that its due time is still to come.

    Once it has started, its due time is only that of a retry or a wait.
    """
    return Q(due_at__gt=at, attempt__lte=Coalesce("unstarted", 0))


def for_copies(job_ids: Collection[UUID], at: datetime, *, using: str) -> dict[UUID, dict[str, Any]]:
    """Return the fields of ``NewJob`` that each job's copy keeps. One with a pruned parent is left out."""
    early = Job.objects.using(using).filter(too_early(at), pk__in=job_ids)
    due = {pk: to_utc(due_at) for pk, due_at in early.values_list("pk", "due_at")}
    kept: dict[UUID, dict[str, Any]] = {pk: {"run_after": due.get(pk)} for pk in job_ids}
    latches = (
        Latch.objects.using(using).filter(child_id__in=job_ids).exclude(rows.only_orders()).order_by("pk")
    )
    parents, orphans = defaultdict[UUID, dict[Parent, None]](dict), set[UUID]()
    for child, parent, if_failed, state in latches.values_list(
        "child_id", "parent_id", "if_failed", rows.column_of("parent_id")
    ):
        parents[child][Parent(parent)] = None
        kept[child]["if_failed"] = IfFailed.WAIT if if_failed == HOLD else IfFailed(if_failed)
        if state is None:
            orphans.add(child)
    return {pk: its | {"after": tuple(parents[pk])} for pk, its in kept.items() if pk not in orphans}
