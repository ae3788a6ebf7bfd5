"""Finds out which encryption key each stored secret needs. It verifies signatures, and decrypts nothing."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import batched
from typing import Any
from uuid import UUID

from django.db.models import QuerySet
from django.db.models.lookups import Contains

from django_backwave import conf
from django_backwave.base import encryption
from django_backwave.client.prepared import PreparedEnqueue
from django_backwave.core.bridge import DELIVER
from django_backwave.core.states import GIVEN_UP, UNFINISHED
from django_backwave.core.text.jsontext import SECRET_TAG, decode_json
from django_backwave.models import Event, Job, Mark, Schedule
from django_backwave.models.fields import select_raw_text
from django_backwave.monitoring.doctor.results import CheckLimits, CheckResult, Severity, format_count
from django_backwave.why_messages import join_first_names

#: The checks read this many times ``CheckLimits.rows``, because perhaps only a few jobs have secrets.
ROWS_MULTIPLIER = 100

#: The number of jobs whose secrets are read per statement.
BATCH_SIZE = 200

_SCHEDULE, _UNFINISHED_JOB, _DEAD_LETTER = _KINDS = "schedule", "unfinished job", "dead letter"


@dataclass
class KeyUsage:
    """How many schedules and jobs need each key. A key is its index in the setting, or None if it is gone."""

    counts: defaultdict[int | None, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    unreadable: list[str] = field(default_factory=list)  # the ids of those that need a key that is gone
    is_partial: bool = False

    def read_database(self, limits: CheckLimits, using: str) -> None:
        """Count a database's stored schedules, unfinished jobs and dead letters."""
        most = limits.rows * ROWS_MULTIPLIER
        schedules = Schedule.objects.using(using).filter(call__contains=SECRET_TAG)
        for batch in self._id_batches(schedules, most):
            for pk, call in schedules.filter(pk__in=batch).values_list("pk", "call"):
                self._count(_SCHEDULE, pk, encryption.find_needed_keys(call or ""))
        for state in sorted({*UNFINISHED, *GIVEN_UP}):
            for batch in self._id_batches(Job.objects.using(using).filter(state=state), most):
                for pk, keys in _keys_by_job(batch, using).items():
                    self._count(_DEAD_LETTER if state in GIVEN_UP else _UNFINISHED_JOB, pk, keys)

    def _id_batches(self, rows: QuerySet[Any], limit: int) -> Iterator[tuple[Any, ...]]:
        ids = list(rows.order_by().values_list("pk", flat=True)[: limit + 1])
        self.is_partial |= len(ids) > limit
        return batched(ids[:limit], BATCH_SIZE)

    def _count(self, kind: str, pk: object, keys: set[int | None]) -> None:
        for key in keys:
            self.counts[key][kind] += 1
        if None in keys:
            self.unreadable.append(str(pk))


def _keys_by_job(job_ids: Collection[UUID], using: str) -> dict[UUID, set[int | None]]:
    """Return the keys of the secrets in jobs' arguments, in their steps' results and in their events."""
    found = defaultdict[UUID, set[int | None]](set)
    jobs = Job.objects.using(using).filter(pk__in=job_ids)
    for pk, name, payload in _rows_with_secrets(jobs, "pk", "name", column="payload"):
        found[pk] |= encryption.find_needed_keys(_delivered_payload(payload) if name == DELIVER else payload)
    for model, column in ((Mark, "result"), (Event, "value")):
        rows = model.objects.using(using).filter(job_id__in=job_ids)
        for pk, text in _rows_with_secrets(rows, "job_id", column=column):
            found[pk] |= encryption.find_needed_keys(text)
    return found


def _rows_with_secrets(rows: QuerySet[Any], *fields: str, column: str) -> QuerySet[Any]:
    text = select_raw_text(column)
    return rows.filter(Contains(text, SECRET_TAG)).values_list(*fields, text)


def _delivered_payload(payload: str) -> str:
    """Return the payload of the job that a delivery in an outbox carries, or "" if it is damaged."""
    with suppress(LookupError, TypeError, ValueError):
        return PreparedEnqueue.loads(decode_json(payload)["args"][0]).job.payload
    return ""


def report_key_usage(
    usage: KeyUsage, limits: CheckLimits, *, unread: Collection[str]
) -> Iterator[CheckResult]:
    """Warn of secrets that no key opens, and note what needs each key but the first.

    ``unread`` are the aliases of the other databases that have not answered.
    """
    gaps = [f"The database {using} was not checked." for using in unread]
    if usage.is_partial:
        most = limits.rows * ROWS_MULTIPLIER
        gaps.append(f"Only {most:,} schedules, or jobs of a state, were checked. Raise --rows.")
    suffix = "".join(f" {each}" for each in gaps)
    if usage.unreadable:
        yield CheckResult(
            check="missing-keys",
            severity=Severity.WARNING,
            text="No key in BACKWAVE['ENCRYPTION_KEYS'] opens a secret of "
            f"{_format_counts(usage.counts[None])}: {join_first_names(usage.unreadable)}.{suffix}",
            remedy="Put the removed key back at the end of the list. If it is lost, store those schedules "
            "again with their secrets, and cancel or discard those jobs.",
        )
    elif gaps:
        yield CheckResult(check="missing-keys", severity=Severity.NOTE, text=" ".join(gaps))
    older = range(1, len(conf.value("ENCRYPTION_KEYS")))
    if older:
        sentences = (
            f"BACKWAVE['ENCRYPTION_KEYS'][{key}] is needed by {_format_counts(usage.counts[key])}."
            for key in older
        )
        remedy = (
            "Before you remove a key, store its schedules again, let its jobs end, and requeue or discard "
            "its dead letters."
        )
        yield CheckResult(
            check="older-keys",
            severity=Severity.NOTE,
            text=" ".join(sentences) + suffix,
            remedy=remedy if any(usage.counts[key] for key in older) else "",
        )


def _format_counts(counts: Counter[str]) -> str:
    parts = [format_count(counts[kind], kind) for kind in _KINDS if counts[kind]]
    return ", ".join(parts) or "no schedule, unfinished job or dead letter"
