"""Declares a schedule for each entry of ``beat_schedule``. Its job sends the task as ``celery beat`` does."""

from datetime import timedelta
from typing import Any

from celery import schedules
from celery.beat import Scheduler

from django_backwave.client.builtin_jobs import builtin_job
from django_backwave.client.context import JobContext
from django_backwave.contrib.celery import project
from django_backwave.core.bounds import MAX_PRIORITY, SCHEDULE_NAME_LENGTH
from django_backwave.core.celery import BEAT_JOB, SENDER_OPTION
from django_backwave.exceptions import InvalidJob, InvalidSchedule
from django_backwave.features.schedules.declared import schedule

#: The entries that can't become schedules, each with the reason. The system checks report them.
refused: dict[str, str] = {}


class _SendFailed(BaseException):
    """Carries an error past ``apply_entry()``, which would only log an ``Exception``."""

    def __init__(self, error: Exception) -> None:
        self.error = error


class _RaisingScheduler(Scheduler):  # type: ignore[misc]
    """A scheduler whose ``apply_entry()`` raises ``_SendFailed`` if the task can't be sent."""

    def apply_async(self, *args: Any, **kwargs: Any) -> Any:
        try:
            return super().apply_async(*args, **kwargs)
        except Exception as error:
            raise _SendFailed(error) from error


def _make_scheduler() -> Any:
    """Return a scheduler with the app's entries, and with Celery's default entry for expired results."""
    scheduler = _RaisingScheduler(project.app(), schedule={})
    scheduler.install_default_entries(scheduler.schedule)
    return scheduler


@builtin_job(BEAT_JOB, "celery", atomic=True, priority=MAX_PRIORITY)
def send(context: JobContext, name: str) -> None:
    """Send the task of a beat entry. This job is atomic, so each occurrence sends exactly one task."""
    scheduler = _make_scheduler()
    entry = scheduler.schedule[name]
    # Record this job's id on the task, so that the schedule can find the task and show its outcome.
    # Use a custom option, because the task's class may replace the option "headers".
    entry.options = {**entry.options, SENDER_OPTION: str(context.job_id)}
    if isinstance(headers := entry.options.get("headers"), dict):
        entry.options["headers"] = headers.copy()  # or Sentry would write its check-in into the settings
    try:
        scheduler.apply_entry(entry)  # Sentry's cron monitors wrap this method
    except _SendFailed as failure:
        error = failure.error
    else:
        return
    raise error  # outside the ``except``, so that the error keeps its own context


def _to_cron_or_interval(beat_schedule: Any) -> str | timedelta:
    if type(beat_schedule) is schedules.schedule:
        every: timedelta = beat_schedule.run_every
        return every
    if type(beat_schedule) is not schedules.crontab or beat_schedule.nowfun:
        raise InvalidSchedule(f"It is {beat_schedule!r}, and workers know only intervals and plain crontabs.")
    fields = (
        beat_schedule.minute,
        beat_schedule.hour,
        beat_schedule.day_of_month,
        beat_schedule.month_of_year,
        beat_schedule.day_of_week,
    )
    cron_fields = [
        "*" if len(values) == value_count else ",".join(map(str, sorted(values)))
        for values, value_count in zip(fields, (60, 24, 31, 12, 7), strict=True)
    ]
    if "*" not in (cron_fields[2], cron_fields[4]):
        raise InvalidSchedule(
            "It needs both a day of the month and a weekday, and for cron either one is enough."
        )
    return " ".join(cron_fields)


def _declare_schedules() -> None:
    for name, entry in _make_scheduler().schedule.items():
        try:
            when = _to_cron_or_interval(entry.schedule)
            zone = str(project.app().timezone) if isinstance(when, str) else None
            # Run the schedule's job in the task's queue, because some worker must serve that queue anyway.
            queue = project.route_task_to_queue(entry.task, entry.args, entry.kwargs, entry.options)
            job = send.with_checked(queue_name=queue)
            schedule(job, when, tz=zone, args=[name], name=str(name)[:SCHEDULE_NAME_LENGTH].strip())
        except InvalidJob as error:
            refused[name] = str(error)


_declare_schedules()
