"""Which occurrences of a schedule with a start or an end get jobs. The clock starts on 1 March at noon."""

from datetime import date, datetime, timedelta
from functools import partial
from unittest import mock

import pytest

from django_backwave import schedules
from django_backwave.exceptions import InvalidSchedule
from django_backwave.features.schedules.schedule import describe_repeated_key
from django_backwave.models import Schedule
from django_backwave.testing import run_schedules
from tests.docs.code_blocks import DOCS, code_blocks
from tests.features.schedules.handlers import daily, tick
from tests.features.schedules.support import (
    DAY,
    HOUR,
    declare_schedule,
    declare_task_schedule,
    enqueued_occurrences,
    poll_schedules,
    run_schedulers_for,
    start_scheduler,
)
from tests.monitoring.why.support import register_live_worker

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.usefixtures("clock"),
    pytest.mark.filterwarnings("error::django_backwave.exceptions.LikelyMistake"),
]

AT_NINE = "0 9 * * *"
march = partial(date, 2026, 3)


def store_schedule(when, **options):
    return schedules.put(
        "tick", tick, when, occurrence="at:%d %H:%M", overlap=True, kwargs={"who": "tick"}, **options
    )


declared_and_stored = pytest.mark.parametrize("define", [declare_schedule, store_schedule])


@declared_and_stored
def test_dates_include_their_whole_day_in_the_schedules_zone(define):
    define("0 0,23 * * *", tz="Asia/Tokyo", start=march(3), end=march(4))

    run_schedules("tick", until=30 * DAY)

    assert enqueued_occurrences() == ["03 00:00", "03 23:00", "04 00:00", "04 23:00"]


@declared_and_stored
def test_past_start_only_sets_the_rhythm_and_keeps_the_local_time(define, settings):
    settings.TIME_ZONE = "Europe/Berlin"
    define(14 * DAY, start=datetime(2026, 1, 5, 9), catch_up=9)

    run_schedules("tick", until=31 * DAY)

    assert enqueued_occurrences() == ["02 09:00", "16 09:00", "30 09:00"]


def test_end_before_start_is_refused_in_code_but_can_be_stored():
    with pytest.raises(InvalidSchedule, match="end 2026-03-04 is before the start 2026-03-05"):
        declare_schedule(DAY, start=march(5), end=march(4))

    assert store_schedule(DAY, start=march(5), end=march(4))
    assert not store_schedule(DAY, start=march(5), end=march(4))
    assert run_schedules("tick", until=9 * DAY) == []
    assert schedules.upcoming(DAY, start=march(25), end=march(24)) == []


@declared_and_stored
def test_outage_across_the_end_catches_up_within_the_bounds(define, clock):
    define(AT_NINE, end=march(5), catch_up=2)
    start_scheduler()
    clock.advance(9 * DAY)

    start_scheduler()

    assert enqueued_occurrences() == ["04 09:00", "05 09:00"]


@declared_and_stored
@pytest.mark.parametrize(
    ("end", "expected"),
    [(march(2), ["02 09:00"]), (march(9), ["03 09:00"]), (None, ["03 09:00"]), (march(1), [])],
)
def test_changing_the_end_keeps_due_occurrences_within_the_new_end(define, end, expected, clock):
    define(AT_NINE, end=march(5))
    start_scheduler()
    clock.advance(2 * DAY)

    define(AT_NINE, end=end)
    start_scheduler()

    assert enqueued_occurrences() == expected


def test_changing_the_end_keeps_an_occurrence_that_waits_for_a_retry(clock):
    store_schedule(AT_NINE)
    clock.advance(DAY)
    now = clock.utc_now("default")
    Schedule.objects.update(failed_at=now, error="OSError", next_at=now + HOUR)

    store_schedule(AT_NINE, end=march(9))
    start_scheduler()

    assert enqueued_occurrences() == ["02 09:00"]


@declared_and_stored
@pytest.mark.parametrize("hour", ["09", "10"], ids=["own time", "overridden"])
def test_renewal_makes_no_jobs_for_the_gap(define, hour, clock):
    define(AT_NINE, end=march(2), catch_up=9)
    if hour == "10":
        schedules.override("tick", "0 10 * * *")
    run_schedulers_for(clock, 4 * DAY, start_scheduler())

    define(AT_NINE, end=march(6), catch_up=9)
    run_schedulers_for(clock, 4 * DAY, start_scheduler())

    assert enqueued_occurrences() == [f"02 {hour}:00", f"06 {hour}:00"]


@pytest.mark.parametrize(("define", "caught_up"), [(declare_schedule, ["02 09:00"]), (store_schedule, [])])
def test_renewal_during_an_outage_makes_no_jobs_for_the_gap(define, caught_up, clock):
    define(AT_NINE, end=march(2), catch_up=9)
    start_scheduler()
    clock.advance(4 * DAY)

    define(AT_NINE, end=march(6), catch_up=9)
    run_schedules("tick", until=4 * DAY)

    assert enqueued_occurrences() == [*caught_up, "06 09:00"]


@declared_and_stored
@pytest.mark.parametrize(
    ("override", "expected"),
    [("0 10 * * *", ["03 10:00", "04 10:00"]), (30 * HOUR, ["03 00:00", "04 06:00"])],
)
def test_override_keeps_the_zone_and_obeys_later_bounds(define, override, expected):
    define(7 * DAY, tz="America/Los_Angeles", start=march(20))
    schedules.override("tick", override)

    define(7 * DAY, tz="America/Los_Angeles", start=march(3), end=march(4))
    run_schedules("tick", until=30 * DAY)

    assert enqueued_occurrences() == expected
    assert Schedule.objects.get().override in ("0 10 * * * America/Los_Angeles", "every 108000 s")


@pytest.mark.parametrize(
    ("own_end", "other_end", "other_is_live", "expected"),
    [
        (march(1), None, False, []),
        (None, march(1), False, ["02 08:00", "03 08:00"]),
        (None, march(1), True, []),
    ],
)
def test_override_obeys_another_workers_bounds_only_while_that_worker_is_live(
    own_end, other_end, other_is_live, expected, clock
):
    declare_schedule(AT_NINE, end=own_end)
    poller = start_scheduler()
    schedules.override("tick", "0 8 * * *")
    other = declare_schedule(AT_NINE, end=other_end)
    start_scheduler()

    for day in range(2):
        clock.advance(DAY)
        if other_is_live:
            rules = {other.id: other.rule.text}
            register_live_worker(f"other-{day}", schedules=[other.id], rules=rules, now=None)
        poll_schedules(poller)

    assert enqueued_occurrences() == expected


def test_override_that_is_more_frequent_than_the_code_outlives_a_departed_workers_end(clock):
    declare_schedule("0 9 * * fri")
    poller = start_scheduler()
    schedules.override("tick", "0 8 * * *")
    clock.advance(DAY)
    poll_schedules(poller)
    declare_schedule("0 9 * * fri", end=march(1))
    start_scheduler()

    for _ in range(2):
        clock.advance(DAY)
        poll_schedules(poller)

    assert enqueued_occurrences() == ["02 08:00", "03 08:00", "04 08:00"]


@declared_and_stored
def test_pause_does_not_move_the_end_and_run_now_ignores_it(define, clock):
    define(DAY, start=march(2), end=march(4), catch_up=9)
    schedules.pause("tick")
    clock.advance(2 * DAY)
    schedules.resume("tick")
    run_schedules("tick", until=4 * DAY)

    schedules.run_now("tick")

    assert enqueued_occurrences() == ["04 00:00", "07 12:00"]


@declared_and_stored
@pytest.mark.parametrize("bounds", [{"end": date(2026, 2, 1)}, {"start": date(2027, 3, 1)}], ids=str)
def test_schedule_outside_its_bounds_adds_nothing_to_an_idle_poll(
    define, bounds, clock, django_assert_num_queries
):
    define("* * * * *", **bounds)
    poller = start_scheduler()
    clock.advance(DAY)

    with django_assert_num_queries(1):
        assert poller.poll().next_due_in > (300 * DAY).total_seconds()


def test_manuals_end_from_a_count_gives_that_many_jobs(clock, settings):
    settings.TIME_ZONE = "Europe/Berlin"
    plan = mock.Mock(pk=7, signed_up_at=clock.utc_now("default"))
    names = {"plan": plan, "schedules": schedules, "ship_box": tick, "timedelta": timedelta}
    [example] = (each.code for each in code_blocks(DOCS / "schedules.md") if "plan.last_at" in each.code)

    exec(example, names)  # noqa: S102

    assert len(run_schedules("box-7", until=500 * DAY, run=True)) == 12


@pytest.mark.parametrize("later", [HOUR, DAY, 3 * DAY])
def test_put_may_reset_the_start_to_now(later, clock):
    store_schedule(7 * DAY, start=clock.utc_now("default"))
    clock.advance(later)

    assert store_schedule(7 * DAY, start=clock.utc_now("default"))


@pytest.mark.parametrize(
    ("pattern", "start", "end", "repeats"),
    [
        ("%d", date(2026, 12, 1), date(2026, 12, 24), False),
        ("%d", date(2026, 12, 1), date(2027, 1, 1), True),
        ("%d", date(2026, 12, 1), None, True),
        ("%d", None, march(20), False),
        ("%d", date(2025, 1, 1), date(2026, 1, 1), False),
        ("%m-%d", march(5), date(2027, 3, 4), False),
        ("%m-%d", march(5), date(2027, 3, 5), True),
        ("%Y-%m-%d", date(2028, 2, 29), date(2099, 1, 1), False),
    ],
)
def test_key_counts_as_repeating_only_before_the_end(pattern, start, end, repeats):
    declared = declare_task_schedule(daily, AT_NINE, occurrence=f"day:{pattern}", start=start, end=end)

    assert bool(describe_repeated_key(declared)) == repeats
