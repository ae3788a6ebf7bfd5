"""A declared start that changes between deploys. The clock starts on Sunday, 1 March at noon."""

from datetime import UTC, date, datetime, timedelta

import pytest
from django.utils import timezone

from django_backwave import schedules
from django_backwave.exceptions import InvalidSchedule
from django_backwave.models import Schedule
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
from tests.monitoring.why.support import register_live_worker

pytestmark = [pytest.mark.django_db, pytest.mark.extra_on("postgres", "mysql")]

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
    ("start_at", "expected"),
    [
        (lambda now: now + FRACTION, ["09 12:00", "17 12:00"]),
        (lambda now: now.date(), ["09 00:00", "17 00:00"]),
        (lambda now: now - WEEK, ["09 12:00", "17 12:00"]),
    ],
    ids=["now", "today", "a week ago"],
)
def test_start_that_moves_with_each_deploy_still_gives_jobs(start_at, expected, deploy, now):
    for _ in range(5):
        deploy(WEEK, 4 * DAY, start=start_at(now()))

    assert enqueued_occurrences() == expected


def test_start_and_end_that_both_move_still_give_jobs(deploy, now):
    for _ in range(3):
        deploy(WEEK, 4 * DAY, start=now(), end=now() + 30 * DAY)

    assert enqueued_occurrences() == ["09 12:00"]


def test_workers_that_start_one_after_another_make_one_job(deploy, now, clock):
    for _ in range(3):
        pollers = [deploy(WEEK, 3 * SECOND, start=now()) for _ in range(3)]
        run_schedulers_for(clock, 4 * DAY, *pollers)

    assert enqueued_occurrences() == ["09 12:00"]


def test_job_comes_once_the_workers_of_a_long_dispute_are_gone(deploy, now, clock):
    deploy(WEEK, 4 * DAY, start=now())
    old = declare_schedule(WEEK, tz="UTC", start=now())
    start_scheduler()
    Schedule.objects.update(disputed_since=now())
    clock.advance(3 * DAY)
    declare_schedule(WEEK, tz="UTC", start=now())
    register_live_worker("old", schedules=[old.id], rules={old.id: old.rule.text}, now=None)
    poller = start_scheduler()
    assert enqueued_occurrences() == []

    clock.advance(HOUR)
    poll_schedules(poller)

    assert enqueued_occurrences() == ["08 12:00"]


def test_override_that_counts_from_a_moving_start_still_gives_jobs(deploy, now):
    deploy(30 * DAY, start=now())
    schedules.override("tick", WEEK)

    for _ in range(5):
        deploy(30 * DAY, 4 * DAY, start=now())

    assert enqueued_occurrences() == ["09 12:00", "17 12:00"]


def test_paused_schedule_gets_no_job_from_a_moving_start(deploy, now):
    deploy(WEEK, start=now())
    schedules.pause("tick")

    for _ in range(4):
        deploy(WEEK, 4 * DAY, start=now())

    assert enqueued_occurrences() == []


@pytest.mark.parametrize(
    ("when", "expected"),
    [(2 * HOUR, ["01 14:00", "01 16:00"]), ("30 13,15 * * *", ["01 13:30", "01 15:30"])],
    ids=["interval", "crontab"],
)
def test_start_of_now_gives_jobs_if_each_worker_only_drains(when, expected, deploy, now, clock):
    for _ in range(5):
        deploy(when, start=now() + FRACTION)
        clock.advance(HOUR)

    assert enqueued_occurrences() == expected


def test_start_at_some_time_from_now_is_refused(now):
    with pytest.raises(InvalidSchedule, match="each restart would put the first job off"):
        declare_schedule(WEEK, start=now() + FRACTION + WEEK)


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
