"""Selects and counts jobs for the admin's list, at a cost that does not grow with their number."""

from uuid import UUID

from django.db.models import Q

from django_backwave.core.limits import lane_of
from django_backwave.store.orders import waiting_jobs


def of_lane(lane: str) -> Q:
    """Return the condition that a job is in a lane, ``limit/tenant``, or in any lane of a ``limit``."""
    if "/" in lane:
        return Q(lane=lane)
    # "0" follows "/". Unlike LIKE, a range uses the index and minds the case on every database.
    return Q(lane__gte=lane_of(lane), lane__lt=f"{lane}0")


def first_waiting(where: Q, *, most: int, using: str) -> list[UUID]:
    """Return the first waiting jobs in their index that meet a condition on queue and lane."""
    jobs = waiting_jobs(using).filter(where).only("pk").readable()
    return list(jobs.order_by("queue").values_list("pk", flat=True)[:most])
