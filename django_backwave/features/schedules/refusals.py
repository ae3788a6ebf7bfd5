"""Refuses schedules that are valid, but would not give the jobs that their author expects.

These rules apply when a schedule is stored or overridden, and never when one is read, so that all stored
schedules run. For declared schedules they are the checks W017 and W018, which a project can silence.
"""

from dataclasses import replace

from django_backwave.exceptions import InvalidJob, InvalidSchedule
from django_backwave.features.schedules.crontab import parse_stored_rule, rule_warnings
from django_backwave.features.schedules.decide import ScheduleRow, ScheduleRule
from django_backwave.features.schedules.declared import find_declared_schedule
from django_backwave.features.schedules.schedule import Schedule, describe_repeated_key

REPEATED_KEY_HINT = (
    'Put the whole date with its year into the format, as in "%Y-%m", or give the job a shorter unique_for.'
)


def refuse_oversized_steps(rule: ScheduleRule) -> None:
    """Raise InvalidSchedule if a step of a crontab is larger than its field, as in ``0 0 */90 * *``."""
    if problems := rule_warnings(rule):
        raise InvalidSchedule(" ".join(problems[0]))


def refuse_repeated_key(schedule: Schedule) -> None:
    """Raise InvalidSchedule if an occurrence would get no job because an earlier one has had its key."""
    if problem := describe_repeated_key(schedule):
        raise InvalidSchedule(f"{problem} {REPEATED_KEY_HINT}")


def refuse_override_that_repeats_key(row: ScheduleRow, rule: ScheduleRule) -> None:
    """Raise InvalidSchedule if the key repeats with these times, and not with the schedule's own."""
    try:
        schedule = (
            Schedule.from_row(row._replace(override=None))
            if row.is_stored
            else find_declared_schedule(row.id)
        )
        if schedule is None or describe_repeated_key(schedule):
            return
    except InvalidJob:  # this process lacks the job or can't read the arguments, so it can't know the keys
        return
    overridden = replace(schedule, rule=parse_stored_rule(row.with_bounds(rule.unbounded.text)))
    refuse_repeated_key(overridden)
