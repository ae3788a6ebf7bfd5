"""Reads the payloads of a whole table of jobs, with bounded memory and short statements."""

from collections.abc import Iterable, Iterator
from itertools import batched
from typing import Any
from uuid import UUID

from django.db.models import Q, QuerySet

from django_backwave.client.prepared import PreparedEnqueue
from django_backwave.core.bridge import DELIVER
from django_backwave.core.text.jsontext import decode_json
from django_backwave.core.work import NewJob
from django_backwave.logs import get_logger
from django_backwave.models import Job

logger = get_logger("jobs")

#: How many jobs one statement examines.
PAGE_SIZE = 5000

#: How many payloads are in memory at a time.
FETCH_SIZE = 100


def scan_payloads(condition: Q, *, using: str) -> Iterator[tuple[UUID, str | None, str]]:
    """Yield the id, schema and stored payload of each matching job."""
    return scan_columns(condition, "schema", "payload", using=using)


def scan_columns(condition: Q, *columns: str, using: str) -> Iterator[Any]:
    """Yield a tuple for each matching job, with its id and these columns as they are stored."""
    for page in _pages_by_id(Job.objects.using(using)):
        yield from read_columns(page.filter(condition).values_list("pk", flat=True), *columns, using=using)


def read_columns(job_ids: Iterable[UUID], *columns: str, using: str) -> Iterator[Any]:
    """Yield a tuple for each of these jobs, with its id and these columns as they are stored."""
    # ``iterator()`` would not do: MySQL's drivers fetch all rows, and a pooler may have no cursors.
    jobs = Job.objects.using(using).only(*columns).readable()
    rows = jobs.values_list("pk", *map(Job.as_stored, columns))
    for ids in batched(job_ids, FETCH_SIZE):
        yield from rows.filter(pk__in=ids)


def _pages_by_id(jobs: QuerySet[Job]) -> Iterator[QuerySet[Job]]:
    rest = jobs
    while last := list(rest.order_by("pk").values_list("pk", flat=True)[PAGE_SIZE - 1 : PAGE_SIZE]):
        yield rest.filter(pk__lte=last[0])
        rest = jobs.filter(pk__gt=last[0])
    yield rest


def scan_deliveries(condition: Q, *, using: str) -> Iterator[tuple[NewJob, str | None]]:
    """Yield the job that each matching delivery in an outbox carries, and the shard that it is for."""
    for pk, _, payload in scan_payloads(condition & Q(name=DELIVER), using=using):
        try:
            prepared = PreparedEnqueue.loads(decode_json(payload)["args"][0])
        except LookupError, TypeError, ValueError:
            logger.warning("action=not_searched job=%s database=%s: its payload can't be read", pk, using)
        else:
            yield prepared.job, prepared.database
