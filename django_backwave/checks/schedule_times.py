"""Checks of the times of declared schedules."""

from collections.abc import Iterator

from django.core.checks import CheckMessage, Warning

from django_backwave.features.schedules.crontab import rule_warnings
from django_backwave.features.schedules.declared import all_declared_schedules
from django_backwave.features.schedules.schedule import repeated_key_warning


def check_schedule_times() -> Iterator[CheckMessage]:
    """Report schedule keys that repeat (W017), and misleading step values in crontab rules (W018)."""
    for schedule in all_declared_schedules().values():
        if text := repeated_key_warning(schedule):
            hint = 'Put the whole date into the format, as in "%Y-%m", or give the job a shorter unique_for.'
            yield Warning(text, hint=hint, id="django_backwave.W017")
        for doubt in rule_warnings(schedule.rule):
            yield Warning(
                f"Schedule {schedule.name!r}: {doubt.text}", hint=doubt.advice, id="django_backwave.W018"
            )
