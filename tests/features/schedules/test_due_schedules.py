"""A worker's looks: deploys, wrong clocks, keys, failures, and what they cost."""

import random
from contextlib import suppress
from datetime import UTC, date, datetime, time
from unittest import mock
from zoneinfo import ZoneInfo

import pytest
from django.db import DataError, connection, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave import Backoff, schedules
from django_backwave.features.schedules.crontab import Cron
from django_backwave.models import Job, Schedule
from django_backwave.store.database import failpoint
from django_backwave.store.enqueue import enqueue
from django_backwave.store.enqueue.unique import keys
from django_backwave.testing import run_jobs, virtual_clock
from tests.features.schedules.handlers import daily, dozing, flaky, tick, unkeyable
from tests.features.schedules.support import DAY, HOUR, SECOND, declare, keeper, live, look, made, ticking
from tests.support.factories import NOW, second_connection

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.usefixtures("clock"),
    pytest.mark.rest,
    pytest.mark.extra_on("postgres", "mysql"),
]


def test_a_deploy_that_moves_a_time_does_not_lose_the_day(clock):
    ticking("0 13 * * *")
    keeper()
    clock.advance(minutes=66)
    ticking("5 13 * * *")

    live(clock, DAY, keeper())

    assert made() == ["01 13:00", "02 13:05"]


def test_a_changed_time_does_not_count_backwards(clock):
    ticking("0 20 * * *")
    keeper()
    clock.advance(2 * HOUR)
    ticking("0 13 * * *")

    live(clock, DAY, keeper(), keeper())

    assert made() == ["02 13:00"]


def test_two_versions_each_keep_their_times(clock):
    ticking("*/20 * * * *")
    old = keeper()
    ticking("*/30 * * * *")

    live(clock, HOUR, old, keeper())

    assert made() == ["01 12:20", "01 12:30", "01 12:40", "01 13:00"]


@pytest.mark.parametrize("order", [("@hourly", "@daily"), ("@daily", "@hourly")], ids=["deploy", "roll-back"])
def test_the_time_of_a_version_that_is_gone_does_not_come_back(clock, order):
    workers = {when: ticking(when) and keeper() for when in order}
    live(clock, HOUR, *workers.values())
    live(clock, 3 * HOUR, workers["@daily"])

    ticking("@daily")
    live(clock, 8 * HOUR, keeper())

    assert made() == ["01 13:00", "02 00:00"]


@pytest.mark.parametrize("restart", [False, True])
def test_a_clock_that_was_years_ahead_silences_nothing(clock, restart):
    ticking(overlap=False)
    worker = keeper()
    with virtual_clock(NOW.replace(year=2037, day=9)):
        look(worker)

    if restart:
        worker = keeper()
    else:
        assert look(worker)[0].rewound == 1
    for _ in range(2):
        live(clock, HOUR, worker)
        assert len(run_jobs()) == 1

    assert made() == ["09 12:00", "01 14:00"]


def test_a_clock_that_was_years_behind_repeats_nothing(clock):
    ticking(catch_up=9)
    worker = keeper()
    live(clock, HOUR, worker)
    with virtual_clock(NOW.replace(year=2001)):
        look(worker)

    live(clock, HOUR, worker)

    assert made() == ["01 13:00", "01 14:00"]


def test_the_autumn_night_without_use_tz(settings):
    settings.USE_TZ, settings.TIME_ZONE = False, "Europe/Berlin"
    ticking(occurrence="at:%H%z")
    with virtual_clock(datetime(2027, 10, 31, 1, 30)) as clock:
        live(clock, 3 * HOUR, keeper(), keeper())

    assert made() == ["02+0200", "02+0100", "03+0100"]


def test_a_day_that_exists_does_not_cost_the_others(clock):
    declare(daily, "@daily", occurrence="day:%d", catch_up=7)
    keeper()
    daily.enqueue("04")
    clock.advance(7 * DAY)

    keeper()

    assert sorted(Job.objects.values_list("key", flat=True)) == [f"report:0{day}" for day in range(2, 9)]


def test_an_occurrence_brings_a_retry_forward(clock):
    declare(flaky.using(backoff=Backoff(base=86_400, cap=86_400, jitter=0)), "@hourly")
    worker = keeper()

    for _ in range(3):
        live(clock, HOUR, worker)
        run_jobs(raise_errors=False)

    assert Job.objects.get().failures == 3


def test_an_occurrence_does_not_cut_a_snooze_short_after_a_failure(clock):
    declare(dozing.using(backoff=Backoff(base=86_400, cap=86_400, jitter=0)), "*/5 * * * *")
    worker = keeper()

    for _ in range(8):
        live(clock, 300 * SECOND, worker)
        run_jobs(raise_errors=False)

    assert Job.objects.values_list("attempt", "failures").get() == (2, 1)


def test_expiry_counts_from_the_occurrence(clock):
    ticking(task=tick.using(expires=HOUR, priority=7, queue_name="slow"), catch_up=5)
    keeper()
    clock.advance(3.5 * HOUR)

    keeper()

    assert Job.objects.values_list("expires_at", "priority", "queue").get() == (NOW + 4 * HOUR, 7, "slow")


@pytest.mark.parametrize(
    "damage",
    [lambda rows: rows.delete(), lambda rows: rows.update(rule="nonsense")],
    ids=["deleted", "garbled"],
)
def test_a_declared_row_is_restored(clock, damage):
    ticking()
    worker = keeper()
    damage(Schedule.objects.all())

    live(clock, 2 * HOUR, worker)

    assert made()[-1] == "01 14:00"
    assert Schedule.objects.get().rule == "0 * * * * UTC"


def test_a_failing_schedule_backs_off_and_stops_no_other(clock):
    declare(unkeyable, "@hourly")
    ticking()
    worker, waits = keeper(), []
    clock.advance(HOUR)

    for _ in range(9):
        failed, rested = look(worker)
        assert list(failed.failures) == ["code:unkeyable"]
        waits.append(rested.next_due_in)
        clock.advance(rested.next_due_in * SECOND)

    assert waits == [5, 5, 10, 20, 40, 80, 160, 300, 300]
    assert made() == ["01 13:00"]
    ticking(name="unkeyable")
    keeper()
    assert made("unkeyable") == ["01 13:00"]
    assert not Schedule.objects.exclude(failed_at=None).exists()


def test_a_job_that_the_database_refuses_stops_no_other(clock):
    def write(jobs, *args, real=enqueue.write_jobs, **options):
        if any("refused" in job.payload for job in jobs):
            raise DataError
        real(jobs, *args, **options)

    ticking()
    ticking(name="refused")
    worker = keeper()
    with mock.patch.object(enqueue, "write_jobs", write):
        live(clock, HOUR, worker)

    assert made() == ["01 13:00"]
    assert Schedule.objects.get(error="DataError").pk == "code:refused"
    live(clock, 5 * SECOND, worker)
    assert made("refused") == ["01 13:00"]


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("committed", [True, False])
def test_a_key_that_a_view_holds_delays_only_its_schedule(clock, committed):
    held, _ = ticking(name="held", overlap=False), ticking(overlap=False)
    worker = keeper()
    if committed:
        schedules.run_now("held").cancel()
    clock.advance(HOUR)

    with second_connection() as view, transaction.atomic(using=view):
        keys.enqueue(list(held.build_jobs([NOW], NOW).values()), using=view)
        assert not any(each.failures for each in look(worker))
        assert made() == ["01 13:00"]
        transaction.set_rollback(True, using=view)
    live(clock, SECOND, worker)

    assert made("held")[-1] == "01 13:00"


@pytest.mark.parametrize("paused", [False, True])
def test_an_idle_look_is_one_statement_and_asks_no_rule(django_assert_num_queries, paused):
    ticking("0 0 29 2 *")
    with mock.patch(
        "django_backwave.store.database.clock._virtual_now", None
    ):  # the real clock costs a query
        worker = keeper()
        if paused:
            schedules.pause("tick")
        with django_assert_num_queries(1), mock.patch.object(Cron, "after", side_effect=AssertionError):
            assert worker.poll().next_due_in > 0


def test_500_at_midnight_go_in_slices(clock):
    for number in range(500):
        ticking("@daily", name=f"shop-{number}", overlap=bool(number % 2))
    worker = keeper()
    clock.advance(12 * HOUR)

    with CaptureQueriesContext(connection) as statements:
        look(worker)

    assert Job.objects.count() == 500
    assert len(statements) < 150


class Killed(BaseException):
    pass


@pytest.mark.extra
@pytest.mark.only_on("sqlite", "postgres")
@pytest.mark.django_db(transaction=True)
def test_a_year_in_three_zones_with_kills_and_a_clock_set_back(clock):
    """2:15 is skipped once a year in each of these zones, and comes twice in Berlin."""
    zones, draw, kills = ["Europe/Berlin", "America/New_York", "Australia/Lord_Howe"], random.Random(20), 0
    for zone in zones:
        ticking("15 2 * * *", name=zone, tz=zone, occurrence="at")
    workers, end, back_at = [keeper(), keeper(), keeper()], NOW + 365 * DAY, NOW + 100 * DAY

    while clock.now < end:
        one = draw.randrange(3)
        if draw.random() < 0.1:
            with (
                mock.patch.dict(failpoint._armed, {"schedule: jobs written": mock.Mock(side_effect=Killed)}),
                suppress(Killed),
            ):
                look(workers[one])
            workers[one], kills = keeper(), kills + 1
        clock.advance(look(workers[one])[-1].next_due_in * SECOND)
        if clock.now > back_at:
            clock._at, back_at = clock.now - 20 * HOUR, end + 9 * DAY

    assert kills > 50
    for zone in zones:
        days = (datetime.combine(date(2026, 3, 1) + n * DAY, time(2, 15), ZoneInfo(zone)) for n in range(367))
        expected = [each.astimezone(UTC) for each in days if NOW < each < end]
        assert len(expected) == 365
        assert [datetime.fromisoformat(each) for each in made(zone)] == expected, zone
