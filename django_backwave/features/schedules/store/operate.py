"""Stores, changes, pauses and removes schedules. Each function joins the caller's transaction."""

from collections.abc import Callable
from datetime import datetime

from django_backwave.core.bounds import ACTOR_LENGTH
from django_backwave.core.work import NewJob
from django_backwave.exceptions import ScheduleNotFound
from django_backwave.features.schedules.crontab import stored_rule
from django_backwave.features.schedules.decide import NEVER, Row, ScheduleRule
from django_backwave.features.schedules.store import enqueue as schedules
from django_backwave.models import Action, Schedule
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.database.locking import waiting, writing
from django_backwave.store.enqueue.enqueue import refuse_foreign_transaction
from django_backwave.store.enqueue.unique.result import EnqueueResult

#: A function that gets the locked row, or None for a new schedule, and raises to refuse the change.
type Guard = Callable[[Row | None], None]

#: The columns that define a stored schedule.
_DEFINITION = ("rule", "job_name", "call", "overlap", "catch_up")


def put(new: Row, *, guard: Guard | None = None, actor: str, using: str) -> bool:
    """Store a definition, and return whether anything changed. An unchanged one takes no lock."""
    refuse_foreign_transaction(using)
    definition = {column: getattr(new, column) for column in _DEFINITION}
    found = schedules.rows_of(schedules.by_ids([new.id], using=using))
    if found and not guard and found[0]._replace(**definition) == found[0]:
        return False
    with writing(using):
        row = _locked(new, using)
        is_new = row.changed_at is None
        if guard:
            guard(None if is_new else row)
        if not is_new and row._replace(**definition) == row:
            return False
        at = clock.read(using)
        after = row._replace(**definition, changed_at=at, changed_by=actor[:ACTOR_LENGTH])
        if row.failed_at:
            after = after._replace(next_at=at)  # retry now, because the change may have fixed the failure
        _write(row, after, at, using)
        before = "" if is_new else f"{row.job_name}, {row.rule} → "
        detail = f"{before}{after.job_name}, {after.rule}"
        _record(row.id, "store", "added" if is_new else "changed", detail, actor=actor, using=using)
    return True


def remove(schedule_id: str, *, actor: str, using: str) -> bool:
    """Delete a schedule's row, and return whether there was one. Its jobs stay."""
    refuse_foreign_transaction(using)
    with writing(using):
        rows = schedules.rows_of(waiting(schedules.by_ids([schedule_id], using=using), using=using))
        deleted, _ = Schedule.objects.using(using).filter(pk=schedule_id).delete()
        for row in rows:
            _record(row.id, "remove", "removed", row.in_force, actor=actor, using=using)
    return bool(deleted)


def override(
    seen: Row, rule: ScheduleRule | None, *, guard: Guard | None = None, actor: str, using: str
) -> bool:
    """Set an operator's rule, or remove it with None. Return whether anything changed."""
    with writing(using):
        row, at, text = _locked(seen, using), clock.read(using), rule.text if rule else None
        if guard:
            guard(row)
        if row.override == text:
            return False
        after = row._replace(override=text, changed_at=at, changed_by=actor[:ACTOR_LENGTH])
        _write(row, after, at, using)
        verb = "override" if rule else "take_back"
        _record(row.id, verb, "changed", f"{row.in_force} → {after.in_force}", actor=actor, using=using)
    return True


def set_paused(seen: Row, paused: bool, *, actor: str, using: str) -> bool:
    """Pause or resume a schedule, and return whether anything changed."""
    with writing(using):
        row, at = _locked(seen, using), clock.read(using)
        if bool(row.paused_at) == paused:
            return False
        if paused:
            _write(row, row._replace(paused_at=at, paused_by=actor[:ACTOR_LENGTH]), at, using)
            _record(row.id, "pause", "paused", actor=actor, using=using)
        else:
            _write(row, row._replace(paused_at=None, paused_by=""), at, using)
            _record(row.id, "resume", "resumed", actor=actor, using=using)
    return True


def run_now(seen: Row, job: NewJob, *, actor: str, using: str) -> EnqueueResult:
    """Enqueue a schedule's job now, without changing its regular times."""
    refuse_foreign_transaction(using)
    with writing(using):
        row = _locked(seen, using)
        [landed] = schedules.land([job], using=using)
        schedules.overwrite([row._replace(job_id=landed.job_id)], using=using)
        result = "enqueued" if landed.job_id == job.id else "job exists"
        _record(row.id, "run_now", result, str(landed.job_id), actor=actor, using=using)
    return landed


def _locked(seen: Row, using: str) -> Row:
    """Lock a row and read it again. A new schedule is inserted first; a removed one is not recreated."""
    rows = waiting(schedules.by_ids([seen.id], using=using), using=using)
    found = schedules.rows_of(rows)
    if not found and seen.changed_at is None:
        schedules.insert([seen], using=using)
        found = schedules.rows_of(rows)
    if not found:
        raise ScheduleNotFound(f"The schedule {seen.name!r} has just been removed, or its row is unreadable.")
    return found[0]


def _write(before: Row, after: Row, at: datetime, using: str) -> None:
    if before.rule != after.rule:
        after = after._replace(since=at)
    if after.paused_at:
        after = after._replace(next_at=NEVER, failed_at=None, error=None)
    elif before.paused_at or before.in_force != after.in_force:
        after = after.restarted(stored_rule(after.in_force), at)
    schedules.overwrite([after], using=using)
    failpoint("schedule: row changed")


def _record(
    schedule_id: str, verb: str, result: str, detail: str | None = None, *, actor: str, using: str
) -> None:
    Action.objects.using(using).create(
        at=clock.instant(using),
        actor=actor[:ACTOR_LENGTH],
        verb=verb,
        schedule=schedule_id,
        result=result,
        detail=detail,
    )
