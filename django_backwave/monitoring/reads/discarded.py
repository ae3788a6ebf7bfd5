"""Finds out which cancelled jobs were discarded. It doesn't fetch their ``cause``, which may be sensitive."""

from collections.abc import Collection
from itertools import batched
from uuid import UUID

from django_backwave.models import Job
from django_backwave.store.common.end_columns import DISCARDED
from django_backwave.store.latches.queries import BATCH_SIZE


def discarded_ids(job_ids: Collection[UUID], *, using: str) -> set[UUID]:
    """Return the ids among ``job_ids`` whose jobs are discarded."""
    jobs = Job.objects.using(using).filter(DISCARDED).values_list("pk", flat=True)
    return {pk for batch in batched(job_ids, BATCH_SIZE) for pk in jobs.filter(pk__in=batch)}
