"""Declarations that last for one test, and workers that only look."""

from datetime import timedelta
from unittest import mock

from django_backwave import schedule
from django_backwave.features.schedules import declared as declarations
from django_backwave.features.schedules.due_schedules import SchedulePoller
from django_backwave.models import Job
from tests.features.schedules.handlers import tick

SECOND, HOUR, DAY = timedelta(seconds=1), timedelta(hours=1), timedelta(days=1)


def declare_task_schedule(task, when, **options):
    """Declare a schedule as a fresh import would."""
    origin = declarations.DeclarationOrigin(__name__, object(), at_startup=True)
    with mock.patch.object(declarations, "_find_origin", return_value=origin):
        return schedule(task, when, **options)


def declare_schedule(when="@hourly", task=tick, name="tick", **options):
    """Declare a schedule whose jobs show their occurrence, and that no key protects."""
    options = {"occurrence": "at:%d %H:%M", "overlap": True, "kwargs": {"who": name}} | options
    return declare_task_schedule(task, when, name=name, **options)


def poll_schedules(timetable):
    """Look until nothing more is due, and return the looks."""
    looks = [timetable.poll()]
    while looks[-1].next_due_in == 0:
        assert len(looks) < 2000, "it never rests"
        looks.append(timetable.poll())
    return looks


def start_scheduler(**options):
    """Start a worker with the schedules that are declared now."""
    timetable = SchedulePoller(declarations.declared_schedules(), **{"using": "default"} | options)
    poll_schedules(timetable)
    return timetable


def run_schedulers_for(clock, span, *timetables):
    """Let time pass while these workers look whenever they want to."""
    end = clock.utc_now("default") + span
    while True:
        rest = min(poll_schedules(each)[-1].next_due_in or 60 for each in timetables)
        left = end - clock.utc_now("default")
        if not left:
            return
        clock.advance(min(left, rest * SECOND))


def enqueued_occurrences(who="tick"):
    """Return the occurrences that have jobs, in the order of their enqueues."""
    calls = (payload["kwargs"] for payload in Job.objects.order_by("pk").values_list("payload", flat=True))
    return [call["at"] for call in calls if call.get("who") == who]
