"""Reads which tenants a limit has, to compare with what an operator has typed."""

from itertools import islice

from django.db.models import Q, QuerySet

from django_backwave.core.limits import lane_of, tenant_of
from django_backwave.models import Limit, Place
from django_backwave.monitoring.reads.limits import rules
from django_backwave.store.limits.gates import under
from django_backwave.store.limits.lanes import listing, queues_with_waiting
from django_backwave.store.pending import waiting_jobs

#: The tenants that are read from each source, and the statements that list lanes.
MOST, MOST_PAGES = 2000, 20


def is_seen(limit: str, tenant: str, *, using: str) -> bool:
    """Whether a tenant has passed a limit lately, or has jobs in a lane, which may be another limit's."""
    key = lane_of(limit, tenant)
    if Place.objects.using(using).filter(gate=key).exists() or _used(using).filter(pk=key).exists():
        return True
    lanes = [lane_of(name, tenant) for name in rules(using=using).values_list("pk", flat=True)]
    jobs = waiting_jobs(using).filter(lane__in=lanes)
    return any(jobs.filter(queue=queue).exists() for queue in queues_with_waiting(using))


def some(limit: str, *, using: str) -> set[str]:
    """Return some of the tenants that ``is_seen`` knows."""
    places = Place.objects.using(using).readable().filter(under(limit, "gate")).values_list("gate", flat=True)
    rows = _used(using).filter(under(limit, "key")).values_list("pk", flat=True)
    lanes = (lane for _, page in islice(listing(None, using=using), MOST_PAGES) for lane in page)
    return set(map(tenant_of, (*places[:MOST], *rows[:MOST], *islice(lanes, MOST)))) - {""}


def _used(using: str) -> QuerySet[Limit]:
    """Return the rows that a worker has written: an operator's numbers may be for a misspelt tenant."""
    return Limit.objects.using(using).readable().filter(Q(takes__gt=0) | Q(closed_until__isnull=False))
