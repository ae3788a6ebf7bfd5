"""Warns of a ``start`` that is computed from the clock, and so keeps putting off the next occurrence.

A fixed start is also today on one day. So ``date.today()`` is reported only once the start has moved.
"""

from datetime import date, datetime, timedelta

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS

from django_backwave import mistakes
from django_backwave.exceptions import InvalidSchedule
from django_backwave.features.schedules.crontab import parse_stored_rule
from django_backwave.features.schedules.decide import ScheduleRow, ScheduleRule

_ABOUT_NOW = timedelta(minutes=1)


def check_declared_start(name: str, start: date | None, rule: ScheduleRule) -> None:
    """Warn if ``schedule()`` was given the current time as its ``start``."""
    # A whole minute was probably typed, and this process merely starts at that time.
    if isinstance(start, datetime) and (start.second or start.microsecond) and apps.apps_ready:
        from django_backwave.store.database import clock  # this module may load before the models

        if _starts_about(rule, clock.read_host_clock(DEFAULT_DB_ALIAS)):
            mistakes.warn("moving_start", name, _warning_text(name))


def check_stored_start(schedule_id: str, rule: ScheduleRule, at: datetime, *, using: str) -> None:
    """Warn if ``put()`` is about to move a start along with the date."""
    from django_backwave.features.schedules.store import enqueue as store  # needs the models

    # A start of now may restart the interval on purpose, as when a customer changes their plan.
    if _starts_about(rule, at) or not _starts_on_day_of(rule, at):
        return
    for row in store.read_rows(store.by_ids([schedule_id], using=using)):
        old = _rule_with_other_start(row, rule, at)
        if old and _follows_the_date(old, row.since, rule, at):
            mistakes.warn("moving_start", row.name, _warning_text(row.name))


def check_redeclared_start(row: ScheduleRow, rule: ScheduleRule, at: datetime) -> None:
    """Log a mistake if a worker's restart has moved a declared start along with the date."""
    old = _rule_with_other_start(row, rule, at)
    if old and _follows_the_date(old, row.since, rule, at):
        mistakes.log("moving_start", row.name, _warning_text(row.name))


def _rule_with_other_start(row: ScheduleRow, rule: ScheduleRule, at: datetime) -> ScheduleRule | None:
    """Return the row's rule if ``rule`` moves its start. A renewal or new times may well start now."""
    try:
        old = parse_stored_rule(row.rule)
    except InvalidSchedule:
        return None
    is_renewal = old.end is not None and old.end <= at
    return old if old.start not in (None, rule.start) and old.when == rule.when and not is_renewal else None


def _follows_the_date(old: ScheduleRule, stored_at: datetime, new: ScheduleRule, at: datetime) -> bool:
    """Whether each rule starts on the day on which it was given, and that has shifted the occurrences."""
    return (
        _starts_on_day_of(old, stored_at)
        and _starts_on_day_of(new, at)
        and not _starts_on_day_of(old, at)
        and old.unbounded.after(at) != new.unbounded.after(at)
    )


def _starts_about(rule: ScheduleRule, at: datetime) -> bool:
    return rule.start is not None and abs(rule.start - at) < _ABOUT_NOW


def _starts_on_day_of(rule: ScheduleRule, at: datetime) -> bool:
    if rule.start is None:
        return False
    # ``date.today()`` is in the host's zone, which may not be the schedule's.
    return rule.start.astimezone(rule.zone).date() in (
        at.astimezone(rule.zone).date(),
        at.astimezone().date(),
    )


def _warning_text(name: str) -> str:
    return (
        f"The start of the schedule {name!r} is the current date or time. If it moves with each restart or "
        "each put(), the next occurrence may never come. Give a fixed date, or one from your data."
    )
