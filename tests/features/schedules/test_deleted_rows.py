"""What workers do when the rows of schedules are deleted. The clock starts on 1 March at noon."""

from datetime import date
from unittest import mock

import pytest

from django_backwave import schedules
from django_backwave.features.schedules.due_schedules import SchedulePoller
from django_backwave.features.schedules.store import enqueue as store
from django_backwave.models import Schedule
from tests.features.schedules.handlers import tick
from tests.features.schedules.support import (
    HOUR,
    SECOND,
    declare_schedule,
    enqueued_occurrences,
    poll_schedules,
    run_schedulers_for,
    start_scheduler,
)

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


@pytest.mark.parametrize("deleted", [["code:tick"], ["code:tick", "code:other"]], ids=["one", "all"])
def test_the_next_poll_restores_a_deleted_row_and_no_occurrence_is_lost(deleted, clock):
    declare_schedule()
    declare_schedule(name="other")
    poller = start_scheduler()
    clock.advance(HOUR / 2)
    Schedule.objects.filter(pk__in=deleted).delete()

    assert poller.poll().restored == sorted(deleted)
    run_schedulers_for(clock, HOUR, poller)

    assert enqueued_occurrences() == ["01 13:00"]


def test_a_first_row_does_not_count_as_restored():
    poller = SchedulePoller({"code:tick": declare_schedule()}, using="default")

    assert not any(result.restored for result in poll_schedules(poller))


def test_a_late_worker_does_not_repeat_an_occurrence_whose_row_was_deleted(clock):
    declare_schedule()
    punctual, late = start_scheduler(), start_scheduler()
    run_schedulers_for(clock, HOUR, punctual)
    Schedule.objects.all().delete()
    clock.advance(4 * SECOND)

    run_schedulers_for(clock, HOUR, late, punctual)

    assert enqueued_occurrences() == ["01 13:00", "01 14:00"]


def test_an_occurrence_that_comes_during_the_restoring_poll_is_not_repeated(clock):
    declare_schedule()
    punctual, stalled = start_scheduler(), start_scheduler()
    Schedule.objects.all().delete()
    find_missing = store.ids_without_row

    def stall_past_the_occurrence(ids, *, using):
        with mock.patch.object(store, "ids_without_row", find_missing):
            run_schedulers_for(clock, HOUR + SECOND, punctual)
        Schedule.objects.all().delete()
        return find_missing(ids, using=using)

    with mock.patch.object(store, "ids_without_row", stall_past_the_occurrence):
        stalled.poll()
    run_schedulers_for(clock, HOUR / 2, stalled, punctual)

    assert enqueued_occurrences() == ["01 13:00"]


def test_a_deleted_stored_schedule_stays_deleted(clock):
    declare_schedule()
    schedules.put("stored", tick, "@hourly", kwargs={"who": "stored"}, occurrence="at")
    poller = start_scheduler()
    Schedule.objects.all().delete()

    run_schedulers_for(clock, 2 * HOUR, poller)

    assert list(Schedule.objects.values_list("pk", flat=True)) == ["code:tick"]
    assert enqueued_occurrences("stored") == []


def test_an_idle_poll_is_one_query_again_after_the_rows_are_restored(django_assert_num_queries):
    declare_schedule()
    declare_schedule(name="ended", end=date(2026, 2, 1))
    poller = start_scheduler()
    Schedule.objects.all().delete()
    poll_schedules(poller)

    with django_assert_num_queries(1):
        poller.poll()
