"""G13: an occurrence has at most one job, and gets it as long as a worker lives."""

from contextlib import contextmanager

import pytest
from django.db import transaction

from django_backwave import schedules
from django_backwave.exceptions import KeyBusy
from django_backwave.models import Job, Schedule
from django_backwave.testing import run_jobs
from tests.features.schedules.handlers import tick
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
from tests.store.races import run_concurrently
from tests.support.factories import second_connection

pytestmark = [pytest.mark.guarantee("G13"), pytest.mark.django_db(transaction=True)]


def scheduler_paused_before_write(meanwhile):
    """Return a worker that has read and decided when `meanwhile` happens."""
    pending = []

    @contextmanager
    def writing():
        while pending:
            pending.pop()()
        yield

    timetable = start_scheduler(writing=writing)
    pending.append(meanwhile)
    return timetable


def test_racing_workers_make_one_job_for_each_occurrence(clock):
    declare_schedule()
    schedules.put("kept", tick, "@hourly", kwargs={"who": "kept"}, occurrence="at:%d %H:%M", overlap=True)
    workers = run_concurrently(*[start_scheduler] * 4)

    for _ in range(6):
        clock.advance(HOUR)
        run_concurrently(*(lambda each=each: poll_schedules(each) for each in workers))
        run_schedulers_for(clock, SECOND, *workers)

    assert (
        enqueued_occurrences() == enqueued_occurrences("kept") == [f"01 {hour}:00" for hour in range(13, 19)]
    )


def test_frozen_worker_does_not_enqueue_an_occurrence_twice(clock):
    declare_schedule()
    slow = scheduler_paused_before_write(start_scheduler)

    run_schedulers_for(clock, 2 * HOUR, slow)

    assert enqueued_occurrences() == ["01 13:00", "01 14:00"]


def test_pause_wins_over_a_slow_worker_and_resume_does_not_catch_up(clock):
    declare_schedule(catch_up=9)
    slow = scheduler_paused_before_write(lambda: schedules.pause("tick"))
    clock.advance(HOUR)
    poll_schedules(slow)
    clock.advance(2.5 * HOUR)

    schedules.resume("tick")
    run_schedulers_for(clock, HOUR, slow)

    assert enqueued_occurrences() == ["01 16:00"]


@pytest.mark.parametrize(("catch_up", "expected"), [(1, ["01 12:00"]), (2, ["01 11:00", "01 12:00"])])
def test_catch_up_enqueues_the_latest_occurrences_after_an_outage(clock, catch_up, expected):
    declare_schedule(catch_up=catch_up)
    start_scheduler()
    clock.advance(365 * DAY + HOUR / 2)

    start_scheduler()

    assert enqueued_occurrences() == expected


def test_short_scheduler_delay_skips_no_occurrence(clock):
    declare_schedule(SECOND, occurrence="at:%S")
    start_scheduler()
    clock.advance(4 * SECOND)

    start_scheduler()

    assert enqueued_occurrences() == ["01", "02", "03", "04"]


def test_overlap_is_prevented_for_occurrences_run_now_and_requeue(clock):
    declare_task_schedule(tick, "@hourly")
    worker, first = start_scheduler(), schedules.run_now("tick")
    first.cancel()

    run_schedulers_for(clock, 3 * HOUR, worker)

    assert not schedules.run_now("tick").created
    with pytest.raises(KeyBusy):
        first.requeue()
    assert len(run_jobs()) == 1
    run_schedulers_for(clock, HOUR, worker)
    assert sorted(Job.objects.values_list("generation", flat=True)) == [1, 2, 3]


@pytest.mark.needs("row_locks")
def test_a_locked_schedule_delays_only_itself(clock):
    declare_schedule()
    declare_schedule(name="other")
    worker = start_scheduler()
    clock.advance(HOUR)

    with second_connection() as other, transaction.atomic(using=other):
        Schedule.objects.using(other).select_for_update().get(pk="code:tick")
        poll_schedules(worker)
        assert (enqueued_occurrences(), enqueued_occurrences("other")) == ([], ["01 13:00"])
    run_schedulers_for(clock, SECOND, worker)

    assert enqueued_occurrences() == ["01 13:00"]
