"""Schedules at run time: store them, override their times, pause and run them. See docs/schedules.md.

Each function that writes joins the caller's transaction, and records its change with ``actor``. Where a
declared and a stored schedule share a name, write ``"code:NAME"`` or ``"stored:NAME"``.

The store is imported where it is used, so that a models.py can import this module.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta, tzinfo
from typing import TYPE_CHECKING, Any

from django_backwave.client import discovery
from django_backwave.client.declarations import declared_rules, declaring, find
from django_backwave.client.lookup import backend_for
from django_backwave.client.options import PER_ENQUEUE
from django_backwave.client.payload import check_schedule_name
from django_backwave.client.schedules import (
    Schedule,
    checked,
    naming,
    next_times,
    repeated_key,
    storable,
    task_to_schedule,
)
from django_backwave.compat import AnyTask
from django_backwave.conf import jobs_database
from django_backwave.core.schedules import STORED, Rule
from django_backwave.exceptions import InvalidSchedule, ScheduleNotFound
from django_backwave.logs import get_logger, warn_once
from django_backwave.reasons import ScheduleAnswer, reason
from django_backwave.rules import Cron, doubts, rule_of, stored_rule

if TYPE_CHECKING:
    from django_backwave.client.jobs import BackWaveTask
    from django_backwave.client.results import JobResult

__all__ = ["override", "pause", "put", "remove", "resume", "run_now", "take_back", "upcoming", "why"]

_logger = get_logger("jobs")


def put(
    name: str,
    task: AnyTask | str,
    when: str | timedelta,
    *,
    tz: str | tzinfo | None = None,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    occurrence: str | None = None,
    overlap: bool = False,
    catch_up: int = 1,
    actor: str = "",
) -> bool:
    """Store a schedule for a job or a job name, or change it. Return whether anything changed.

    The same definition again writes nothing. Raises InvalidSchedule or ForeignTransaction before any write.
    """
    from django_backwave.store.database import clock
    from django_backwave.store.operate import schedules as store

    with naming(name):
        made = checked(
            Schedule(
                id=STORED + check_schedule_name(name),
                task=_registered(task),
                rule=rule_of(when, tz, name=check_schedule_name(name)),
                args=args,
                kwargs={} if kwargs is None else kwargs,
                occurrence=occurrence,
                overlap=overlap,
                catch_up=catch_up,
            )
        )
    _log_doubts(made.name, made.rule)
    using = jobs_database()
    changed = store.put(made.to_row(clock.read(using)), actor=actor, using=using)
    if changed and (warning := repeated_key(made)):
        _logger.warning("action=schedule_key_repeats schedule=%s: %s", made.id, warning)
    return changed


def remove(name: str, *, actor: str = "") -> bool:
    """Remove a stored schedule, and return whether there was one. Jobs that it has made stay."""
    from django_backwave.store.operate import schedules as store

    with naming(name):
        name = check_schedule_name(str(name).removeprefix(STORED))
    return store.remove(STORED + name, actor=actor, using=jobs_database())


def upcoming(
    when: str | timedelta, *, tz: str | tzinfo | None = None, count: int = 5, name: str | None = None
) -> list[datetime]:
    """Return the next occurrences of a time, in its zone. Raises InvalidSchedule with a text for forms.

    A time with ``H`` needs the ``name`` of its schedule.
    """
    with naming(name):
        name = None if name is None else check_schedule_name(name)
    return next_times(rule_of(when, tz, name=name), count)


def override(name: str, when: str | timedelta, *, tz: str | tzinfo | None = None, actor: str = "") -> bool:
    """Give a schedule another time, by default in its own zone. Return whether anything changed."""
    from django_backwave.store.operate import schedules as store

    row = find(name).row
    with naming(name):
        if tz is None and isinstance(when, str) and isinstance(own := stored_rule(row.rule), Cron):
            tz = own.zone
        rule = rule_of(when, tz, name=row.name)
    _log_doubts(row.name, rule)
    return store.override(row, rule, actor=actor, using=jobs_database())


def take_back(name: str, *, actor: str = "") -> bool:
    """End an override, and return whether there was one."""
    from django_backwave.store.operate import schedules as store

    return store.override(find(name).row, None, actor=actor, using=jobs_database())


def pause(name: str, *, actor: str = "") -> bool:
    """Stop a schedule from making jobs. Return False if it was paused already."""
    from django_backwave.store.operate import schedules as store

    return store.set_paused(find(name).row, True, actor=actor, using=jobs_database())


def resume(name: str, *, actor: str = "") -> bool:
    """End a pause, whose occurrences are not made up for. Return False if it was not paused."""
    from django_backwave.store.operate import schedules as store

    return store.set_paused(find(name).row, False, actor=actor, using=jobs_database())


def run_now(name: str, *, actor: str = "") -> JobResult:
    """Enqueue a schedule's job now, even during a pause. If a job stands in the way, return that one."""
    from django_backwave.client.key_results import results_of
    from django_backwave.store.operate import schedules as store

    status, using = find(name), jobs_database()
    row = status.row
    schedule = Schedule.from_row(row) if row.is_stored else declaring(row.id)
    if schedule is None:
        raise ScheduleNotFound(f"This code does not declare the schedule {row.name!r}, so it can't run it.")
    [job] = schedule.under(row).jobs_for([status.at], status.at).values()
    landed = store.run_now(row, job, actor=actor, using=using)
    backend = backend_for(schedule.task, job.queue)
    [result] = results_of(backend, schedule.task, [job], [landed], read=True, using=using)
    if result.created:
        backend.tell_enqueued([result])
    return result


def why(name: str, *, using: str | None = None) -> ScheduleAnswer:
    """Return why a schedule makes no job now, and what to do about it."""
    from django_backwave.store.reads.schedules import Survey
    from django_backwave.store.reads.why import collecting

    using = using or jobs_database()
    survey = Survey(declared_rules(), using=using)
    with collecting(using) as found:
        try:
            found += survey.reasons(find(name, survey))
        except ScheduleNotFound:
            found.append(reason("no-schedule", name=name, database=using))
    # The job in the way may repeat what was said of the schedule, such as that no worker is alive.
    reasons = {each.text: each for each in found}
    return ScheduleAnswer(name=name, database=using, at=survey.at, reasons=tuple(reasons.values()))


def _log_doubts(name: str, rule: Rule) -> None:
    for doubt in doubts(rule):
        warn_once(_logger, "action=doubtful_time schedule=%s: %s %s", name, doubt.text, doubt.advice)


def _registered(task: AnyTask | str) -> BackWaveTask:
    """Return the task as workers know it: a row stores only its name."""
    discovery.discover_once()
    if isinstance(task, str):
        return storable(task)
    given = task_to_schedule(task)
    known = storable(given.job_name)
    if changed := [option for option in PER_ENQUEUE if getattr(given, option) != getattr(known, option)]:
        raise InvalidSchedule(
            f"A stored schedule uses the job's own options, but using() has changed {', '.join(changed)}. "
            "Set them in @job."
        )
    return known
