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


def _make_scheduler() -> Any:
    """Return a scheduler with the app's entries, and with Celery's default entry for expired results."""
    scheduler = Scheduler(project.app(), schedule={})
    scheduler.install_default_entries(scheduler.schedule)
    return scheduler


@builtin_job(BEAT_JOB, "celery", atomic=True, priority=MAX_PRIORITY)
def send(context: JobContext, name: str) -> None:
    """Send the task of a beat entry. This job is atomic, so each occurrence sends exactly one task."""
    scheduler = _make_scheduler()
    entry = scheduler.schedule[name]
    # With this option the schedule can find its task, and show the task's outcome.
    # The option "headers" would collide with the headers of the task's route or class.
    entry.options = {**entry.options, SENDER_OPTION: str(context.job_id)}
    scheduler.apply_async(entry, advance=False)


def _to_cron_or_interval(given: Any) -> str | timedelta:
    if type(given) is schedules.schedule:
        every: timedelta = given.run_every
        return every
    if type(given) is not schedules.crontab or given.nowfun:
        raise InvalidSchedule(f"It is {given!r}, and workers know only intervals and plain crontabs.")
    fields = given.minute, given.hour, given.day_of_month, given.month_of_year, given.day_of_week
    texts = [
        "*" if len(values) == whole else ",".join(map(str, sorted(values)))
        for values, whole in zip(fields, (60, 24, 31, 12, 7), strict=True)
    ]
    if "*" not in (texts[2], texts[4]):
        raise InvalidSchedule(
            "It needs both a day of the month and a weekday, and for cron either one is enough."
        )
    return " ".join(texts)


def _declare_schedules() -> None:
    for name, entry in _make_scheduler().schedule.items():
        try:
            when = _to_cron_or_interval(entry.schedule)
            zone = str(project.app().timezone) if isinstance(when, str) else None
            # Run the schedule's job in the task's queue, because some worker must serve that queue anyway.
            queue = project.routed_queue_of(entry.task, entry.args, entry.kwargs, entry.options)
            job = send.with_checked(queue_name=queue)
            schedule(job, when, tz=zone, args=[name], name=str(name)[:SCHEDULE_NAME_LENGTH].strip())
        except InvalidJob as error:
            refused[name] = str(error)


_declare_schedules()
