"""Selects the current tenant's jobs, and reads the tenants of jobs."""

from collections.abc import Iterable
from contextlib import suppress
from itertools import batched
from uuid import UUID

from django.db.models import Q
from django.db.models.functions import Left
from django.db.models.lookups import Exact

from django_backwave.base import tenants
from django_backwave.core.text.jsontext import encode_json
from django_backwave.models import Job, Key

#: Job ids per statement.
BATCH_SIZE = 500


def belongs_to_current() -> Q:
    """Return the condition that a job is the current tenant's, or an empty Q if there is no tenant."""
    if (tenant := tenants.current()) is None:
        return Q()
    return _headers_start_with(tenants.HEADERS_START + encode_json(tenant))


def belongs_to_current_or_none() -> Q:
    """Return the same condition as ``belongs_to_current``, which jobs without a tenant meet too."""
    if not (own := belongs_to_current()):
        return own
    return own | Q(headers=None) | ~_headers_start_with(tenants.HEADERS_START)


def _headers_start_with(text: str) -> Q:
    return Q(Exact(Left(Job.as_stored("headers"), len(text)), text))  # LIKE ignores case on SQLite


def read_tenants(job_ids: Iterable[UUID], *, using: str) -> dict[UUID, str | None]:
    """Return the tenant of each of these jobs that exists. Without the setting, nothing is read."""
    found: dict[UUID, str | None] = {}
    if tenants.configured() is None:
        return found
    rows = Job.objects.using(using).only("headers").readable().values_list("pk", Job.as_stored("headers"))
    for batch in batched(job_ids, BATCH_SIZE):
        for pk, headers in rows.filter(pk__in=batch):
            found[pk] = None
            with suppress(ValueError):  # a job with damaged headers runs for nobody
                found[pk] = tenants.of_stored_headers(headers)
    return found


def without_jobs_of_others(job_ids: set[UUID], aliases: Iterable[str]) -> set[UUID]:
    """Leave out the jobs that are not the current tenant's. For a pruned job, its key's prefix decides."""
    if (tenant := tenants.current()) is None:
        return job_ids
    others, prefix = set[UUID](), tenants.current_prefix()
    for alias in aliases:
        owners = read_tenants(job_ids, using=alias)
        others |= {pk for pk, owner in owners.items() if owner != tenant}
        keys = Key.objects.using(alias).exclude(key="").values_list("job_id", "key")
        for batch in batched(job_ids - owners.keys(), BATCH_SIZE):
            others |= {pk for pk, key in keys.filter(job_id__in=batch) if not _has_prefix(key, prefix)}
    return job_ids - others


def _has_prefix(key: str, prefix: str) -> bool:
    return key.removeprefix("schedule:stored:").startswith(prefix)  # a schedule's key ends with its name
