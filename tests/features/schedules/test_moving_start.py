"""A declared start that changes between deploys. The clock starts on Sunday, 1 March at noon."""

from datetime import UTC, date, datetime, time, timedelta

import pytest
from django.utils import timezone

from django_backwave.exceptions import InvalidSchedule
from django_backwave.features.schedules.due_schedules import SchedulePoller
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

pytestmark = pytest.mark.django_db

WEEK = 7 * DAY
FRACTION = timedelta(microseconds=123)


@pytest.fixture
def deploy(clock):
    """A function that declares a schedule in UTC, starts a worker, and lets it run for some time."""

    def deploy(when, lasts=timedelta(), **bounds):
        declare_schedule(when, tz="UTC", **bounds)
        poller = start_scheduler()
        run_schedulers_for(clock, lasts, poller)
        return poller

    return deploy


@pytest.fixture
def now(clock, monkeypatch):
    """Django's ``timezone.now()``, which then follows the clock."""
    monkeypatch.setattr(timezone, "now", lambda: clock.utc_now("default"))
    return timezone.now


def march(day, hour=0):
    return datetime(2026, 3, day, hour, tzinfo=UTC)


@pytest.mark.parametrize(
    ("when", "delay"), [(WEEK, timedelta()), (WEEK, -30 * SECOND), (WEEK, WEEK), ("@weekly", WEEK)], ids=str
)
def test_start_from_the_clock_is_refused(when, delay, now):
    with pytest.raises(InvalidSchedule, match="Each restart would then put the next job off"):
        declare_schedule(when, start=now() + FRACTION + delay)


def test_crontab_with_a_start_of_now_gives_jobs_if_each_worker_only_drains(deploy, now, clock):
    for _ in range(5):
        deploy("30 13,15 * * *", start=now() + FRACTION)
        clock.advance(HOUR)

    assert enqueued_occurrences() == ["01 13:30", "01 15:30"]


@pytest.mark.parametrize("microsecond", [0, 250_000, time.max.microsecond])
@pytest.mark.usefixtures("now")
def test_constant_start_in_the_future_is_accepted(microsecond):
    assert declare_schedule(WEEK, start=march(20).replace(microsecond=microsecond)).rule.start == march(20)


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        (date(2026, 3, 5), {"code:tick": march(12)}),
        (date(2026, 3, 1), {}),
        (date(2026, 3, 20), {"code:tick": march(20)}),
    ],
    ids=["today", "unchanged", "postponed"],
)
def test_moved_start_that_puts_a_job_off_is_reported(start, expected, deploy):
    deploy(WEEK, 4 * DAY, start=date(2026, 3, 1))
    declared = declare_schedule(WEEK, tz="UTC", start=start)

    results = poll_schedules(SchedulePoller({declared.id: declared}, using="default"))

    assert {name: at for result in results for name, at in result.put_off.items()} == expected


def test_moving_a_constant_start_again_and_again_makes_no_job(deploy):
    for day in (1, 5, 9):
        deploy(WEEK, 4 * DAY, start=march(day))

    assert enqueued_occurrences() == []


@pytest.mark.parametrize("when", [WEEK, "@weekly"], ids=str)
@pytest.mark.usefixtures("now")
def test_fixed_start_in_the_past_may_have_a_fraction_of_a_second(when):
    assert declare_schedule(when, start=march(1) + FRACTION).rule.start == march(1)


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        (march(9, 9), ["05 09:00", "16 09:00", "23 09:00"]),
        (march(2, 9), ["05 09:00", "16 09:00", "23 09:00"]),
        (march(20, 9), ["05 09:00", "20 09:00"]),
    ],
    ids=["to yesterday", "back", "to a later day"],
)
def test_moving_a_fixed_start_makes_no_extra_job(start, expected, deploy):
    deploy(WEEK, 9 * DAY, start=march(5, 9))

    deploy(WEEK, 2 * WEEK, start=start)

    assert enqueued_occurrences() == expected


def test_postponing_a_start_again_and_again_makes_no_job(deploy):
    for day in (10, 15, 20, 25):
        deploy(DAY, 4 * DAY, start=march(day))

    assert enqueued_occurrences() == []


def test_new_season_of_an_ended_schedule_makes_no_job_for_its_past_start(deploy):
    deploy(DAY, 9 * DAY, start=date(2026, 3, 1), end=date(2026, 3, 2))

    deploy(DAY, DAY, start=date(2026, 3, 10), end=date(2026, 3, 20))

    assert enqueued_occurrences() == ["02 00:00", "11 00:00"]
