"""Checks whether a tenant name that an operator has typed is in use under a limit."""

from django.db.models import Q

from django_backwave.core.limiting.limits import lane_of
from django_backwave.models import Limit, Place
from django_backwave.monitoring.reads.waits.limits import limit_rows
from django_backwave.store.common.pending_jobs import waiting_jobs
from django_backwave.store.limits.lanes import queues_with_waiting_jobs


def is_known_tenant(limit: str, tenant: str, *, using: str) -> bool:
    """Whether a tenant has recently passed a limit, or has jobs waiting in a lane of any limit."""
    key = lane_of(limit, tenant)
    # Only a row that a worker has written counts: an operator may have set numbers for a misspelt tenant.
    used = Limit.objects.using(using).filter(Q(takes__gt=0) | Q(closed_until__isnull=False), pk=key)
    if Place.objects.using(using).filter(gate=key).exists() or used.exists():
        return True
    lanes = [lane_of(name, tenant) for name in limit_rows(using=using).values_list("pk", flat=True)]
    jobs = waiting_jobs(using).filter(lane__in=lanes)
    return any(jobs.filter(queue=queue).exists() for queue in queues_with_waiting_jobs(using))
