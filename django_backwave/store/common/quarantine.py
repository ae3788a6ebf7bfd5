"""Quarantines jobs that hold unreadable values, so that one such row can't stop its whole queue.

Workers only search for such jobs after a read has failed. The unreadable values are quoted in the job's cause
and replaced with readable ones, so that operators can see the job and requeue it.
"""

from collections.abc import Callable
from datetime import datetime
from functools import partial, wraps
from typing import Any, NamedTuple
from uuid import UUID

from django.db import connections
from django.db.models import Case, F, Field, FloatField, Func, IntegerField, Max, Q, When
from django.db.models.expressions import RawSQL

from django_backwave.base.internal_signals import GivenUpJob, job_given_up
from django_backwave.core.states import PENDING, RUNNING, JobState
from django_backwave.logs import get_logger
from django_backwave.models import Attempt, Job
from django_backwave.models.fields import EncodedJSON, InstantField, JSONTextField
from django_backwave.models.readable import HasUnreadableValue, corruptible_fields, is_unreadable_error
from django_backwave.store.common import end_columns, permits
from django_backwave.store.common.reactions import enqueue_reactions
from django_backwave.store.database import clock
from django_backwave.store.database.locking import has_row_locks, lock_rows, write_transaction

logger = get_logger("store")

#: How many jobs are quarantined before the failed read is retried.
BATCH_SIZE = 100

#: How many characters of an unreadable value are quoted in the job's cause.
MAX_QUOTED_CHARS = 100


def quarantining_unreadable[**P, Read](read: Callable[P, Read]) -> Callable[P, Read]:
    """Decorate a store function: if it fails on unreadable jobs, quarantine them and call it again.

    The function must open its own transaction, if it needs one. Its keyword arguments ``using``, ``now`` and
    ``dead`` (the name of a worker whose process has ended) are passed on to ``quarantine_unreadable_jobs``.
    """

    @wraps(read)
    def wrapper(*args: P.args, **options: P.kwargs) -> Read:
        while True:
            try:
                return read(*args, **options)
            except Exception as error:
                where: Any = {name: options[name] for name in ("dead", "using", "now") if name in options}
                if not is_unreadable_error(error) or not quarantine_unreadable_jobs(**where):
                    raise

    return wrapper


class UnreadableJob(NamedTuple):
    """An unreadable job. ``address`` locates its row even if the id is malformed.

    ``texts`` maps each unreadable field to its raw value as a string.
    """

    address: Any
    id: str
    texts: dict[Any, str]


def find_unreadable_jobs(where: Q, limit: int, *, using: str) -> list[UnreadableJob]:
    """Return up to ``limit`` unreadable jobs that match a condition."""
    fields = corruptible_fields(Job._meta.concrete_fields, using)
    if not fields:
        return []
    kind = "BLOB" if connections[using].vendor == "sqlite" else "CHAR"
    raw = partial(Func, template=f"CAST(%(expressions)s AS {kind})", output_field=Field())
    bad = [Case(When(HasUnreadableValue(field.name), then=raw(field.name))) for field in fields]
    jobs = _jobs_with_row_address(using).filter(where, HasUnreadableValue(*(field.name for field in fields)))
    return [
        UnreadableJob(
            address,
            _to_string(id),
            {key: _to_string(it) for key, it in zip(fields, values, strict=True) if it is not None},
        )
        for address, id, *values in jobs.values_list("address", raw("id"), *bad)[:limit]
    ]


def _jobs_with_row_address(using: str) -> Any:
    address = RawSQL("rowid", ()) if connections[using].vendor == "sqlite" else F("pk")
    return Job.objects.using(using).annotate(address=address)


def _to_string(value: object) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def quarantine_unreadable_jobs(*, dead: str | None = None, using: str, now: datetime | None = None) -> int:
    """Quarantine a batch of unreadable jobs that are not running under a live lease, and return how many.

    Finished jobs are left alone, unless their id is malformed: such a row gets a new id.
    """
    at = clock.read(using, now)
    lease_is_lost = Q(lease_expires_at__lte=at) | (Q(worker=dead) if dead else Q())
    eligible = Q(state__in=PENDING) | Q(lease_is_lost, state=RUNNING)
    if corruptible_fields([Job._meta.pk], using):
        eligible |= Q(HasUnreadableValue("id"))
    return sum(
        _quarantine_row(row, eligible, at, using)
        for row in find_unreadable_jobs(eligible, BATCH_SIZE, using=using)
    )


def _quarantine_row(row: UnreadableJob, eligible: Q, at: datetime, using: str) -> int:
    old = ", ".join(f"{field.name} ({text[:MAX_QUOTED_CHARS]!a})" for field, text in row.texts.items())
    values = {field.name: _replacement_value(field, row, at, using) for field in row.texts}
    values |= {"worker": "", "lease_expires_at": None}
    values |= end_columns.columns_for_end(
        JobState.QUARANTINED, f"Could not be read, and was replaced: {old}.", at, using
    )
    with write_transaction(using):
        job = _jobs_with_row_address(using).filter(eligible, address=row.address)
        if has_row_locks(using):
            running = list(lock_rows(job.filter(state=RUNNING), using=using).values_list("pk", flat=True))
            revoked = permits.revoke(running, using=using, now=at)
            if revoked.succeeded or revoked.committing:
                return len(revoked.succeeded)
        count: int = job.update(**values)
        if count:
            enqueue_reactions([values.get("id") or UUID(row.id)], using=using, now=at)
    if count:
        columns = ",".join(field.name for field in row.texts)
        logger.warning("action=set_aside job=%s columns=%s: they cannot be read", row.id, columns)
        job = GivenUpJob(id=str(row.id), name="a job", outcome="unreadable", cause=f"cannot read {columns}")
        job_given_up.send_robust(None, job=job)
    return count


def _replacement_value(field: Any, row: UnreadableJob, at: datetime, using: str) -> Any:
    """Return the value that replaces an unreadable one."""
    if field.name == "attempt" and Job._meta.pk not in row.texts:
        # Use the highest attempt number in the job's history. A lower one would be given out a second time,
        # and the fence could then accept a write from the earlier attempt with that number.
        return Attempt.objects.using(using).filter(job_id=row.id).aggregate(last=Max("number"))["last"] or 0
    if field.null or field.has_default():
        return field.get_default()
    if isinstance(field, InstantField):
        return at
    if isinstance(field, IntegerField | FloatField):
        return 0
    return EncodedJSON(row.texts[field]) if isinstance(field, JSONTextField) else row.texts[field]
