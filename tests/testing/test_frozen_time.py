"""Jobs follow the time that a test sets with freezegun or time-machine, and never the machine's speed."""

from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import pytest
from django.core.management import call_command
from django.db import transaction
from django.utils import timezone

from django_backwave import JobState, Limit, Retry, job, mistakes, operations
from django_backwave.base import ids
from django_backwave.models import Job
from django_backwave.store.database import clock as store_clock
from django_backwave.testing import run_jobs, run_jobs_immediately, virtual_clock
from tests.support.optional_programs import require_module
from tests.support.processes import wait_until
from tests.testing import handlers
from tests.testing.handlers import note, seen

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]

PAST, FUTURE = datetime(2020, 3, 1, tzinfo=UTC), datetime(2090, 3, 1, tzinfo=UTC)
DAY = timedelta(days=1)


@pytest.fixture(autouse=True)
def _clear_recorded_calls():
    seen.clear()


@pytest.fixture(params=["freezegun", "time_machine"])
def freeze(request):
    """A function that takes a time and `tick`, and returns the library's context manager."""
    require_module(request.param)
    if request.param == "freezegun":
        from freezegun import freeze_time as start
    else:
        from time_machine import travel as start
    yield lambda time, tick=False, **options: start(time, tick=tick, **options)
    ids._generator.reset()  # ids never go back, so later tests' ids would be from the future


@job
def repeat_daily():
    seen.append(timezone.now())
    repeat_daily.using(run_after=timezone.now() + DAY).enqueue()


@pytest.mark.parametrize("start", [PAST, FUTURE], ids=["past", "future"])
def test_run_jobs_follows_frozen_time(freeze, start):
    with freeze(start) as time:
        result = repeat_daily.enqueue()
        run_jobs()
        time.move_to(start + DAY)
        run_jobs()
        note.using(run_after=timedelta(hours=1)).enqueue(7)
        [last] = run_jobs(until=timedelta(hours=2))

    assert result.enqueued_at == start
    assert seen == [start, start + DAY, 7]
    assert last.result.finished_at == start + timedelta(hours=25)


@pytest.mark.parametrize("tick", [False, True], ids=["stopped", "ticking"])
def test_the_immediate_mode_follows_frozen_time(freeze, tick):
    with freeze(PAST, tick) as time, run_jobs_immediately():
        note.using(run_after=timedelta(minutes=30)).enqueue("later")
        repeat_daily.enqueue()
        assert len(seen) == 1

        time.move_to(PAST + timedelta(hours=1))
        note.enqueue("now")

    assert seen[1:] == ["later", "now"]


@job(limit=Limit("frozen", at_once=1), atomic=True)
def note_under_a_limit(value):
    seen.append(value)


def test_limits_sequences_and_marks_follow_frozen_time(freeze):
    with freeze(FUTURE):
        note_under_a_limit.using(sequence="order:7").enqueue(1)
        note_under_a_limit.using(sequence="order:7").enqueue(2)
        handlers.marked.enqueue()
        run_jobs(until=timedelta(minutes=1), raise_errors=False)

    assert seen == [1, 2]
    assert {each.state for each in Job.objects.all()} == {JobState.SUCCEEDED}


def test_a_virtual_clock_wins_over_frozen_time(freeze):
    with virtual_clock(FUTURE) as clock, freeze(PAST), run_jobs_immediately():
        note.using(run_after=timedelta(minutes=1)).enqueue("later")
        clock.advance(minutes=1)
        result = note.enqueue("now")

    assert seen == ["later", "now"]
    assert result.finished_at == FUTURE + timedelta(minutes=1)


def test_a_job_from_before_an_earlier_date_was_frozen_is_not_due(freeze):
    note.enqueue(7)

    with freeze(PAST):
        assert run_jobs() == []


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("freeze", ["time_machine"], indirect=True)  # freezegun also fakes a worker's timers
def test_a_worker_in_the_tests_process_follows_frozen_time(freeze):
    with freeze(FUTURE, tick=True):
        note.using(run_after=DAY).enqueue("later")
        note.enqueue("now")
        call_command("backwave_worker", "--drain")

    assert seen == ["now"]


@pytest.mark.only_on("postgres", "mysql")
def test_production_keeps_the_databases_clock(freeze, monkeypatch):
    monkeypatch.setattr(mistakes, "in_tests", False)

    with freeze(PAST):
        assert note.enqueue(7).enqueued_at > PAST + 365 * DAY


# Handlers that move the time past their lease.


def wait_two_minutes():
    """Stands for a ``sleep()`` that a test has patched."""
    seen[0](timedelta(minutes=2))


@job
def wait():
    wait_two_minutes()


@job(lease=5)
def wait_with_own_lease():
    wait_two_minutes()


@job(limit=Limit("waiting", at_once=1))
def wait_under_a_limit():
    wait_two_minutes()


@job(atomic=True)
def wait_atomically():
    wait_two_minutes()


@job
async def wait_in_a_coroutine():
    wait_two_minutes()


@job(takes_context=True, steps=["plain", "atomic"])
def wait_in_steps(context):
    context.step("plain", wait_two_minutes)
    context.step("atomic", wait_two_minutes, atomic=True)


@job(takes_context=True)
def wait_around_a_mark(context):
    wait_two_minutes()
    with context.once("mark"):
        wait_two_minutes()


waiting_jobs = pytest.mark.parametrize(
    "task",
    [
        wait,
        wait_with_own_lease,
        wait_under_a_limit,
        wait_atomically,
        wait_in_a_coroutine,
        wait_in_steps,
        wait_around_a_mark,
    ],
    ids=lambda task: task.name,
)


def move_time_in_handlers(time):
    seen.append(lambda by: time.move_to(datetime.now(UTC) + by))


@waiting_jobs
def test_a_handler_that_moves_frozen_time_keeps_its_lease(freeze, task):
    with freeze(PAST) as time:
        move_time_in_handlers(time)
        task.enqueue()
        [run] = run_jobs()

    assert run.outcome == "succeeded"
    assert run.result.finished_at >= PAST + timedelta(minutes=2)


@waiting_jobs
@pytest.mark.parametrize("tick", [False, True], ids=["stopped", "ticking"])
def test_a_handler_that_moves_frozen_time_keeps_its_lease_in_the_immediate_mode(freeze, tick, task):
    with freeze(PAST, tick) as time, run_jobs_immediately():
        move_time_in_handlers(time)
        task.enqueue()

    assert Job.objects.get().state == JobState.SUCCEEDED


@waiting_jobs
@pytest.mark.parametrize("freeze", ["freezegun"], indirect=True)
def test_a_lease_outlasts_time_that_moves_at_each_reading(freeze, task):
    with freeze(PAST, auto_tick_seconds=120) as time:
        move_time_in_handlers(time)
        task.enqueue()
        [run] = run_jobs()

    assert run.outcome == "succeeded"


@waiting_jobs
def test_a_handler_that_is_the_first_to_freeze_time_keeps_its_lease(freeze, task):
    with ExitStack() as stack:
        seen.append(lambda by: stack.enter_context(freeze(datetime.now(UTC) + by)))
        task.enqueue()
        [run] = run_jobs()

    assert run.outcome == "succeeded"


def test_moving_frozen_time_still_ends_the_lease_of_a_dead_worker(freeze):
    with freeze(PAST) as time:
        note.enqueue(7)
        Job.objects.update(state=JobState.RUNNING, worker="host:1:a", attempt=1, lease_expires_at=PAST + DAY)
        assert run_jobs() == []

        time.move_to(PAST + DAY)
        [run] = run_jobs()

    assert run.attempt == 2


# The real time, in the immediate mode.


@job(takes_context=True)
def fail_once(context):
    seen.append(f"attempt {context.attempt}")
    if context.attempt == 1:
        raise Retry(1)


def wait_until_overdue(result):
    due_at = Job.objects.get(pk=result.id).due_at
    wait_until(lambda: store_clock.read("default") > due_at)
    return due_at


def test_an_enqueue_runs_no_retry_that_real_time_has_made_due():
    with run_jobs_immediately():
        due_at = wait_until_overdue(failed := fail_once.enqueue())
        note.enqueue("unrelated")
        assert seen == ["attempt 1", "unrelated"]
        assert Job.objects.get(pk=failed.id).due_at == due_at

        run_jobs()

    assert seen[2:] == ["attempt 2"]


def test_a_later_block_runs_no_retry_that_real_time_has_made_due():
    with run_jobs_immediately():
        wait_until_overdue(fail_once.enqueue())
    with run_jobs_immediately():
        note.enqueue("unrelated")

    assert seen == ["attempt 1", "unrelated"]


def test_ticking_frozen_time_makes_no_retry_due(freeze):
    with freeze(PAST, tick=True), run_jobs_immediately():
        wait_until_overdue(fail_once.enqueue())
        note.enqueue("unrelated")

    assert seen == ["attempt 1", "unrelated"]


def test_an_operation_runs_a_retry_that_real_time_has_made_due():
    with run_jobs_immediately():
        wait_until_overdue(failed := fail_once.enqueue())
        operations.reschedule([failed.id], timezone.now())

    assert seen == ["attempt 1", "attempt 2"]


@pytest.fixture
def pass_real_time(monkeypatch):
    """A function after which the store's clock is a minute later, as on a machine that has stalled."""
    host_now, stalls = store_clock._host_now, []
    monkeypatch.setattr(store_clock, "_host_now", lambda: host_now() + timedelta(minutes=len(stalls)))
    monkeypatch.setattr(store_clock, "is_frozen", lambda: True)  # so that every database reads that clock
    return lambda: stalls.append(1)


SHORT_DELAY = timedelta(seconds=59)


@pytest.mark.parametrize("way", ["run_after", "reschedule", "child"])
def test_a_slow_transaction_makes_no_delayed_job_due(pass_real_time, way):
    with run_jobs_immediately(), transaction.atomic():
        parent = note.enqueue("now")
        if way == "reschedule":
            operations.reschedule([note.enqueue("later").id], timezone.now() + SHORT_DELAY)
        else:
            note.using(run_after=SHORT_DELAY, after=[parent] if way == "child" else []).enqueue("later")
        pass_real_time()

    assert seen == ["now"]


@job
def delay_a_job_and_stall():
    note.using(run_after=SHORT_DELAY).enqueue("later")
    note.using(run_after=timezone.now()).enqueue("now")
    seen.pop()()


def test_a_slow_handler_makes_no_delayed_job_due(pass_real_time):
    seen.append(pass_real_time)

    with run_jobs_immediately():
        delay_a_job_and_stall.enqueue()

    assert seen == ["now"]
