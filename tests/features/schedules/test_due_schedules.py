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
from tests.features.schedules.support import (
    DAY,
    HOUR,
    SECOND,
    declare_schedule,
    declare_task_schedule,
    enqueued_occurrences,
    poll_schedules,
    run_schedulers_for,
    start_scheduler,
)
from tests.support.factories import NOW, second_connection

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


def test_changing_the_rule_still_enqueues_the_old_rules_overdue_occurrence(clock):
    declare_schedule("0 13 * * *")
    start_scheduler()
    clock.advance(minutes=66)
    declare_schedule("5 13 * * *")

    run_schedulers_for(clock, DAY, start_scheduler())

    assert enqueued_occurrences() == ["01 13:00", "02 13:05"]


def test_changed_rule_does_not_enqueue_its_past_occurrences(clock):
    declare_schedule("0 20 * * *")
    start_scheduler()
    clock.advance(2 * HOUR)
    declare_schedule("0 13 * * *")

    run_schedulers_for(clock, DAY, start_scheduler(), start_scheduler())

    assert enqueued_occurrences() == ["02 13:00"]


def test_old_and_new_workers_each_follow_their_own_rule_during_a_deploy(clock):
    declare_schedule("*/20 * * * *")
    old = start_scheduler()
    declare_schedule("*/30 * * * *")

    run_schedulers_for(clock, HOUR, old, start_scheduler())

    assert enqueued_occurrences() == ["01 12:20", "01 12:30", "01 12:40", "01 13:00"]


@pytest.mark.parametrize("order", [("@hourly", "@daily"), ("@daily", "@hourly")], ids=["deploy", "roll-back"])
def test_rule_of_a_stopped_worker_enqueues_no_more_occurrences(clock, order):
    workers = {when: declare_schedule(when) and start_scheduler() for when in order}
    run_schedulers_for(clock, HOUR, *workers.values())
    run_schedulers_for(clock, 3 * HOUR, workers["@daily"])

    declare_schedule("@daily")
    run_schedulers_for(clock, 8 * HOUR, start_scheduler())

    assert enqueued_occurrences() == ["01 13:00", "02 00:00"]


@pytest.mark.parametrize("restart", [False, True])
def test_schedule_resumes_after_the_clock_was_years_ahead(clock, restart):
    declare_schedule(overlap=False)
    worker = start_scheduler()
    with virtual_clock(NOW.replace(year=2037, day=9)):
        poll_schedules(worker)

    if restart:
        worker = start_scheduler()
    else:
        assert poll_schedules(worker)[0].rewound == 1
    for _ in range(2):
        run_schedulers_for(clock, HOUR, worker)
        assert len(run_jobs()) == 1

    assert enqueued_occurrences() == ["09 12:00", "01 14:00"]


def test_a_clock_that_was_years_behind_repeats_nothing(clock):
    declare_schedule(catch_up=9)
    worker = start_scheduler()
    run_schedulers_for(clock, HOUR, worker)
    with virtual_clock(NOW.replace(year=2001)):
        poll_schedules(worker)

    run_schedulers_for(clock, HOUR, worker)

    assert enqueued_occurrences() == ["01 13:00", "01 14:00"]


def test_hourly_schedule_runs_in_both_repeated_dst_hours_when_use_tz_is_off(settings):
    settings.USE_TZ, settings.TIME_ZONE = False, "Europe/Berlin"
    declare_schedule(occurrence="at:%H%z")
    with virtual_clock(datetime(2027, 10, 31, 1, 30)) as clock:
        run_schedulers_for(clock, 3 * HOUR, start_scheduler(), start_scheduler())

    assert enqueued_occurrences() == ["02+0200", "02+0100", "03+0100"]


def test_catch_up_enqueues_the_other_occurrences_when_one_key_already_exists(clock):
    declare_task_schedule(daily, "@daily", occurrence="day:%d", catch_up=7)
    start_scheduler()
    daily.enqueue("04")
    clock.advance(7 * DAY)

    start_scheduler()

    assert sorted(Job.objects.values_list("key", flat=True)) == [f"report:0{day}" for day in range(2, 9)]


def test_an_occurrence_brings_a_retry_forward(clock):
    declare_task_schedule(flaky.using(backoff=Backoff(base=86_400, cap=86_400, jitter=0)), "@hourly")
    worker = start_scheduler()

    for _ in range(3):
        run_schedulers_for(clock, HOUR, worker)
        run_jobs(raise_errors=False)

    assert Job.objects.get().failures == 3


def test_an_occurrence_does_not_cut_a_snooze_short_after_a_failure(clock):
    declare_task_schedule(dozing.using(backoff=Backoff(base=86_400, cap=86_400, jitter=0)), "*/5 * * * *")
    worker = start_scheduler()

    for _ in range(8):
        run_schedulers_for(clock, 300 * SECOND, worker)
        run_jobs(raise_errors=False)

    assert Job.objects.values_list("attempt", "failures").get() == (2, 1)


def test_expiry_counts_from_the_occurrence(clock):
    declare_schedule(task=tick.using(expires=HOUR, priority=7, queue_name="slow"), catch_up=5)
    start_scheduler()
    clock.advance(3.5 * HOUR)

    start_scheduler()

    assert Job.objects.values_list("expires_at", "priority", "queue").get() == (NOW + 4 * HOUR, 7, "slow")


@pytest.mark.parametrize(
    "damage",
    [lambda rows: rows.delete(), lambda rows: rows.update(rule="nonsense")],
    ids=["deleted", "garbled"],
)
def test_deleted_or_corrupt_row_of_a_declared_schedule_is_restored(clock, damage):
    declare_schedule()
    worker = start_scheduler()
    damage(Schedule.objects.all())

    run_schedulers_for(clock, 2 * HOUR, worker)

    assert enqueued_occurrences()[-1] == "01 14:00"
    assert Schedule.objects.get().rule == "0 * * * * UTC"


def test_a_failing_schedule_backs_off_and_stops_no_other(clock):
    declare_task_schedule(unkeyable, "@hourly")
    declare_schedule()
    worker, waits = start_scheduler(), []
    clock.advance(HOUR)

    for _ in range(9):
        failed, rested = poll_schedules(worker)
        assert list(failed.failures) == ["code:unkeyable"]
        waits.append(rested.next_due_in)
        clock.advance(rested.next_due_in * SECOND)

    assert waits == [5, 5, 10, 20, 40, 80, 160, 300, 300]
    assert enqueued_occurrences() == ["01 13:00"]
    declare_schedule(name="unkeyable")
    start_scheduler()
    assert enqueued_occurrences("unkeyable") == ["01 13:00"]
    assert not Schedule.objects.exclude(failed_at=None).exists()


def test_a_job_that_the_database_refuses_stops_no_other(clock):
    def write(jobs, *args, real=enqueue.write_jobs, **options):
        if any("refused" in job.payload for job in jobs):
            raise DataError
        real(jobs, *args, **options)

    declare_schedule()
    declare_schedule(name="refused")
    worker = start_scheduler()
    with mock.patch.object(enqueue, "write_jobs", write):
        run_schedulers_for(clock, HOUR, worker)

    assert enqueued_occurrences() == ["01 13:00"]
    assert Schedule.objects.get(error="DataError").pk == "code:refused"
    run_schedulers_for(clock, 5 * SECOND, worker)
    assert enqueued_occurrences("refused") == ["01 13:00"]


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("committed", [True, False])
def test_key_locked_by_another_transaction_delays_only_its_schedule(clock, committed):
    held, _ = declare_schedule(name="held", overlap=False), declare_schedule(overlap=False)
    worker = start_scheduler()
    if committed:
        schedules.run_now("held").cancel()
    clock.advance(HOUR)

    with second_connection() as view, transaction.atomic(using=view):
        keys.enqueue(list(held.build_jobs([NOW], NOW).values()), using=view)
        assert not any(each.failures for each in poll_schedules(worker))
        assert enqueued_occurrences() == ["01 13:00"]
        transaction.set_rollback(True, using=view)
    run_schedulers_for(clock, SECOND, worker)

    assert enqueued_occurrences("held")[-1] == "01 13:00"


@pytest.mark.parametrize("paused", [False, True])
def test_idle_poll_runs_one_query_and_evaluates_no_cron_rule(django_assert_num_queries, paused):
    declare_schedule("0 0 29 2 *")
    with mock.patch(
        "django_backwave.store.database.clock._virtual_now", None
    ):  # the real clock costs a query
        worker = start_scheduler()
        if paused:
            schedules.pause("tick")
        with django_assert_num_queries(1), mock.patch.object(Cron, "after", side_effect=AssertionError):
            assert worker.poll().next_due_in > 0


def test_500_due_schedules_are_enqueued_in_under_150_queries(clock):
    for number in range(500):
        declare_schedule("@daily", name=f"shop-{number}", overlap=bool(number % 2))
    worker = start_scheduler()
    clock.advance(12 * HOUR)

    with CaptureQueriesContext(connection) as statements:
        poll_schedules(worker)

    assert Job.objects.count() == 500
    assert len(statements) < 150


class Killed(BaseException):
    pass


@pytest.mark.slow
@pytest.mark.only_on("sqlite", "postgres")
@pytest.mark.django_db(transaction=True)
def test_each_occurrence_is_enqueued_once_over_a_year_of_dst_kills_and_clock_changes(clock):
    """2:15 is skipped once a year in each of these zones, and comes twice in Berlin."""
    zones, draw, kills = ["Europe/Berlin", "America/New_York", "Australia/Lord_Howe"], random.Random(20), 0
    for zone in zones:
        declare_schedule("15 2 * * *", name=zone, tz=zone, occurrence="at")
    workers, end, back_at = (
        [start_scheduler(), start_scheduler(), start_scheduler()],
        NOW + 365 * DAY,
        NOW + 100 * DAY,
    )

    while clock.now < end:
        one = draw.randrange(3)
        if draw.random() < 0.1:
            with (
                mock.patch.dict(failpoint._armed, {"schedule: jobs written": mock.Mock(side_effect=Killed)}),
                suppress(Killed),
            ):
                poll_schedules(workers[one])
            workers[one], kills = start_scheduler(), kills + 1
        clock.advance(poll_schedules(workers[one])[-1].next_due_in * SECOND)
        if clock.now > back_at:
            clock._at, back_at = clock.now - 20 * HOUR, end + 9 * DAY

    assert kills > 50
    for zone in zones:
        days = (datetime.combine(date(2026, 3, 1) + n * DAY, time(2, 15), ZoneInfo(zone)) for n in range(367))
        expected = [each.astimezone(UTC) for each in days if NOW < each < end]
        assert len(expected) == 365
        assert [datetime.fromisoformat(each) for each in enqueued_occurrences(zone)] == expected, zone
