"""Extends the audit log to the children that an operator's cancel or discard cancels through a parent."""

from collections.abc import Mapping
from uuid import UUID

from django.db.models import Expression
from django.db.models.functions import Coalesce

from django_backwave.models import Action
from django_backwave.store.database.privileges import is_insert_denied, is_read_denied
from django_backwave.store.latches import queries

#: The ``result`` of such a child's Action.
CANCELLED_THROUGH_PARENT = "cancelled through a parent"


def build_actions(parent_by_child: Mapping[UUID, UUID], at: Expression, using: str) -> list[Action]:
    """Return an Action for each of these locked, waiting children whose parent a named actor has cancelled.

    Call this before the children are cancelled, and insert the Actions afterwards. Each is then no older than
    its job's end, and so passes the actor on to the grandchildren.
    """
    # A worker's database user may lack these privileges, and its sweeps must go on without them.
    if is_read_denied(Action, using=using) or is_insert_denied(Action, using=using):
        return []
    # An older Action belongs to a cancel that a requeue has undone.
    cancelled_at = Coalesce(
        queries.related_job_column("job_id", "cancel_requested_at"),
        queries.related_job_column("job_id", "finished_at"),
    )
    of_parents = Action.objects.using(using).filter(
        job_id__in=set(parent_by_child.values()), verb__in=("cancel", "discard"), at__gte=cancelled_at
    )
    rows = of_parents.only("job_id", "actor").readable().values_list("pk", "job_id", "actor")
    actors = {parent: actor for _, parent, actor in sorted(rows) if actor}
    children = [child for child, parent in parent_by_child.items() if parent in actors]
    waiting = queries.jobs_by_id(children, using).filter(queries.WAITS_FOR_OTHER_JOBS)
    values = {"at": at, "verb": "cancel", "result": CANCELLED_THROUGH_PARENT}
    return [
        Action(job_id=child, actor=actors[parent_by_child[child]], **values)
        for child in waiting.values_list("pk", flat=True)
    ]
