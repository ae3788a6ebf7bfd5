"""A schedule whose job has a key of its own, with a window of seconds."""

import random
from datetime import UTC, datetime

import pytest

from django_backwave import job, schedules
from django_backwave.models import Job
from django_backwave.testing import virtual_clock
from tests.features.schedules.handlers import tick
from tests.features.schedules.support import (
    DAY,
    HOUR,
    SECOND,
    declare_schedule,
    enqueued_occurrences,
    poll_schedules,
    run_schedulers_for,
    start_scheduler,
)

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

sync = tick.using(key="sync", unique_for=3600)


@job(key="sync", unique_for=3600)
def hourly_sync(): ...


def poll_hourly_with_jitter(clock, timetable, hours):
    """Look once in each of the next hours, up to two seconds after it has begun."""
    start, chance = clock.utc_now("default"), random.Random(34)
    for hour in range(1, hours + 1):
        clock.move_to(start + hour * HOUR + 2 * chance.random() * SECOND)
        poll_schedules(timetable)


@pytest.mark.parametrize("periods", [1, 2])
@pytest.mark.parametrize("on_conflict", ["return", "reject"])
def test_unique_for_is_measured_between_occurrences_despite_late_polls(clock, periods, on_conflict):
    declare_schedule(task=sync.using(unique_for=periods * 3600, on_conflict=on_conflict))

    poll_hourly_with_jitter(clock, start_scheduler(), 11)

    assert enqueued_occurrences() == [f"01 {hour}:00" for hour in range(13, 24, periods)]


def test_stored_schedule_with_unique_for_skips_no_occurrence_despite_late_polls(clock):
    schedules.put("sync", hourly_sync, "@hourly")

    poll_hourly_with_jitter(clock, start_scheduler(), 11)

    assert Job.objects.count() == 11


def test_each_occurrence_of_a_catch_up_runs_and_so_does_the_next(clock):
    declare_schedule(task=sync, catch_up=3)
    timetable = start_scheduler()
    clock.advance(5.9 * HOUR)

    run_schedulers_for(clock, HOUR / 2, timetable)

    assert enqueued_occurrences() == ["01 15:00", "01 16:00", "01 17:00", "01 18:00"]


def test_manual_duplicate_enqueues_do_not_suppress_the_next_occurrence(clock):
    declare_schedule(task=sync)
    timetable = start_scheduler()
    clock.advance(1.5 * HOUR)
    poll_schedules(timetable)
    assert not schedules.run_now("tick").created
    clock.advance(HOUR / 2 + SECOND)

    assert not sync.enqueue().created, "it counts from the enqueue, half an hour ago"
    poll_schedules(timetable)

    assert enqueued_occurrences() == ["01 13:00", "01 14:00"]


@pytest.mark.parametrize(
    "start", [sync.enqueue, lambda: schedules.run_now("tick")], ids=["enqueue", "run_now"]
)
def test_manually_enqueued_job_suppresses_occurrences_within_unique_for(clock, start):
    declare_schedule(task=sync)
    timetable = start_scheduler()
    clock.advance(HOUR / 3)
    assert start().created

    run_schedulers_for(clock, 3 * HOUR, timetable)

    assert enqueued_occurrences()[-2:] == ["01 14:00", "01 15:00"]
    assert Job.objects.count() == 3


@pytest.mark.parametrize("when", ["0 9 * * *", "30 2 * * *"])
@pytest.mark.parametrize("day", [(3, 26), (10, 22)], ids=["spring", "autumn"])
def test_unique_for_one_day_skips_no_daily_occurrence_across_dst(when, day):
    with virtual_clock(datetime(2026, *day, 12, tzinfo=UTC)) as clock:
        declare_schedule(when, task=sync.using(unique_for=DAY), tz="Europe/Berlin")
        run_schedulers_for(clock, 5 * DAY, start_scheduler())

    assert len(enqueued_occurrences()) == 5
