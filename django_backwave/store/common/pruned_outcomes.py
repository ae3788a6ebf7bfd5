"""Reads the outcomes of jobs that ``store/maintenance/keep_option.py`` has already pruned."""

from collections.abc import Collection
from uuid import UUID

from django_backwave.core.operation import DELIVERED, SUCCEEDED_AND_PRUNED
from django_backwave.models import Operation


def find_pruned_successes(job_ids: Collection[UUID], *, deliveries: bool = True, using: str) -> set[UUID]:
    """Return the ids of those jobs that succeeded and were then pruned. The records last about a day."""
    digests = [SUCCEEDED_AND_PRUNED, DELIVERED] if deliveries else [SUCCEEDED_AND_PRUNED]
    rows = Operation.objects.using(using).filter(pk__in=job_ids, digest__in=digests)
    return set(rows.values_list("pk", flat=True))
