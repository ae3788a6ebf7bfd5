"""Reads what the jobs have left that ``store/maintenance/keep_option.py`` has pruned."""

from collections.abc import Collection
from uuid import UUID

from django_backwave.core.operation import DELIVERED, SUCCEEDED_AND_PRUNED
from django_backwave.models import Operation


def succeeded(job_ids: Collection[UUID], *, deliveries: bool = True, using: str) -> set[UUID]:
    """Return those of some missing jobs that are known to have succeeded. That is known for about a day."""
    digests = [SUCCEEDED_AND_PRUNED, DELIVERED] if deliveries else [SUCCEEDED_AND_PRUNED]
    rows = Operation.objects.using(using).filter(pk__in=job_ids, digest__in=digests)
    return set(rows.values_list("pk", flat=True))
