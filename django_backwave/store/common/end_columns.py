"""The column values to write when a job ends. They also signal the end to ``wait()`` and to child jobs.

Every UPDATE that can end a job takes its columns from here: ORM statements through ``end_signal_columns``,
and PostgreSQL's batches through ``end_signal_columns_sql``. Two flags on the job's row show that something
depends on its end, so jobs without them need no extra work. If ``awaited`` is set, the UPDATE notifies the
callers of ``wait()``. If ``latching`` is set, the job has children, and the UPDATE sets it to MUST_UNBLOCK.
"""

from collections.abc import Sequence
from datetime import datetime
from itertools import starmap
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import BooleanField, Case, Expression, F, Q, SmallIntegerField, Value, When
from django.db.models.expressions import RawSQL
from django.db.models.functions import Concat

from django_backwave.core.latches import MUST_UNBLOCK
from django_backwave.core.outcome import CANCEL_CAUSE, DISCARD_CAUSE, DONE_CAUSE, EXPIRED_CAUSE, Decision
from django_backwave.core.states import CANCELLED, PENDING, JobState
from django_backwave.models import Job
from django_backwave.models.fields import ExactTextField
from django_backwave.store.database import clock, notify
from django_backwave.store.database.locking import is_postgres

#: Matches jobs that an operator has discarded. The cause identifies them reliably, because a requeue clears
#: it, and any other cancel writes a different cause.
DISCARDED = Q(state=CANCELLED, cause__startswith=DISCARD_CAUSE)


def end_signal_columns(using: str, where: Q | None = None) -> dict[str, Any]:
    """Return the UPDATE values that notify callers of ``wait()``, and flag a parent's children to be freed.

    With ``where``, the values change only the rows that match it.
    """
    values: dict[str, Any] = {"latching": RawSQL(_flag_parent_ended_sql("", "true"), [], SmallIntegerField())}  # noqa: S611
    if is_postgres(using) and notify.is_enabled():
        values["awaited"] = RawSQL(  # noqa: S611
            _notify_job_ended_sql("%s", "", "true"), [notify.JOB_ENDED_CHANNEL], BooleanField()
        )
    if where is None:
        return values
    return {name: Case(When(where, then=value), default=F(name)) for name, value in values.items()}


def end_signal_columns_sql(has_ended: str, *, notifies: bool) -> str:
    """Return SET assignments that notify callers of ``wait()``, and flag a parent's children to be freed.

    They apply to the job rows ``j`` for which the SQL condition ``has_ended`` holds. The statement must also
    bind ``END_SIGNAL_PARAMS``.
    """
    awaited = _notify_job_ended_sql("%(ended)s", "j.", has_ended) if notifies else "j.awaited"
    return f"awaited = {awaited}, latching = {_flag_parent_ended_sql('j.', has_ended)}"


END_SIGNAL_PARAMS = {"ended": notify.JOB_ENDED_CHANNEL}


def _flag_parent_ended_sql(row: str, has_ended: str) -> str:
    return f"CASE WHEN {row}latching IS NOT NULL AND ({has_ended}) THEN {MUST_UNBLOCK} ELSE {row}latching END"


def _notify_job_ended_sql(channel: str, row: str, has_ended: str) -> str:
    # pg_notify never returns NULL, so this one expression sends the notification and clears ``awaited``.
    sent = f"pg_notify({channel}, CAST({row}id AS text)) IS NULL"
    return f"CASE WHEN {row}awaited AND ({has_ended}) THEN {sent} ELSE {row}awaited END"


def columns_for_decision(decision: Decision, at: datetime, using: str) -> dict[str, Any]:
    """Return the column values that end a lease and apply a decision, which may also end the job."""
    has_ended = decision.state.is_terminal
    values: dict[str, Any] = {
        "failures": decision.failures,
        "lease_expires_at": None,
        "finished_at": at if has_ended else None,
        "cause": decision.cause,
        "worker": "",
        "state": decision.state.value,
    }
    if decision.due_in is not None:
        values["due_at"] = clock.add_seconds(at, decision.due_in)
    return values | end_signal_columns(using) if has_ended else values


def columns_for_end(state: JobState, cause: str, at: datetime | Expression, using: str) -> dict[str, Any]:
    """Return the UPDATE values that end a job without running it, as an expiry or a quarantine does."""
    return {"state": state.value, "finished_at": at, "cause": cause, **end_signal_columns(using)}


def columns_for_cancel(where: Q, at: Any, *, using: str) -> dict[str, Any]:
    """Return the columns that cancel the rows that match ``where``, and leave the others alone.

    Put these values last in the UPDATE. MySQL assigns from left to right, so a later value that reads
    ``state`` would see the new state.
    """
    return {
        "finished_at": Case(When(where, then=at), default=F("finished_at")),
        "cause": Case(
            When(where, then=Value(CANCEL_CAUSE)), default=F("cause"), output_field=ExactTextField()
        ),
        **end_signal_columns(using, where),
        "state": Case(
            When(where, then=Value(CANCELLED)), default=F("state"), output_field=SmallIntegerField()
        ),
    }


def columns_for_discard(at: Any, using: str, *, done: bool) -> dict[str, Any]:
    """Return the columns that discard a job. ``finished_at`` is reset, so that it isn't pruned right away."""
    return {
        "state": CANCELLED,
        "finished_at": at,
        "started_at": None,  # otherwise the time until the discard would count as run time
        "cause": Concat(Value(DONE_CAUSE if done else DISCARD_CAUSE), "cause", output_field=ExactTextField()),
        **end_signal_columns(using),
    }


class ExpiredJob(NamedTuple):
    """A job that was CANCELLED instead of claimed, because its ``expires_at`` had passed."""

    job_id: UUID
    name: str


def cancel_expired(job_ids: Sequence[UUID], *, at: datetime, using: str) -> list[ExpiredJob]:
    """Cancel and return the expired ones among these READY or WAITING jobs, which the caller has locked."""
    if not job_ids:
        return []
    jobs = Job.objects.using(using).filter(pk__in=job_ids, expires_at__lte=at)
    jobs.filter(state__in=PENDING).update(**columns_for_end(JobState.CANCELLED, EXPIRED_CAUSE, at, using))
    # Read back which jobs this UPDATE cancelled. SQLite has no row locks, so another process may have changed
    # some of the jobs first.
    cancelled = jobs.filter(state=CANCELLED, finished_at=at, cause=EXPIRED_CAUSE)
    return list(starmap(ExpiredJob, cancelled.values_list("pk", "name")))
