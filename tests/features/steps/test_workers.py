"""Steps with real workers: kills, freezes, shutdowns and races."""

import json
import signal
import time
from datetime import UTC, datetime, timedelta
from random import Random

import pytest
from django.db import transaction

from django_backwave import operations, send_event
from django_backwave.base.ids import new_id
from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Event, Job, Lease, Mark, Tally
from tests.app.models import Account, Entry
from tests.features.steps.handlers import charge, close_in_coroutine, close_in_process, close_in_thread
from tests.features.steps.worker_support import (
    checkpoint_counts,
    crash_at_each_checkpoint,
    enqueue,
    freeze_at,
    wait_for_checkpoint,
    wait_for_output,
    worker,
)
from tests.store.races import has_lock_waiters
from tests.support.processes import read_journal, wait_until
from tests.worker import support
from tests.worker.support import attempt_history, reload_job, wait_for_state

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

KINDS = ["ledger_in_thread", "ledger_in_coroutine", "ledger_in_process"]


@pytest.mark.parametrize("handler", [KINDS[1], KINDS[2]])
def test_four_crashes_repeat_no_finished_step_and_no_atomic_write(tmp_path, handler):
    crash_at_each_checkpoint(tmp_path, handler)


@pytest.mark.parametrize(
    "place",
    # On SQLite a frozen transaction blocks every writer.
    [
        "charge",
        pytest.param("in-atomic", marks=pytest.mark.only_on("postgres", "mysql")),
        "after-commit",
        "between",
    ],
)
@pytest.mark.parametrize("handler", KINDS)
def test_a_frozen_worker_records_no_step_and_starts_no_other(tmp_path, handler, place):
    freeze_at(tmp_path, handler, place)


@pytest.mark.parametrize("handler", KINDS)
def test_at_sigterm_a_handler_finishes_its_step_and_leaves_before_the_next(tmp_path, handler):
    job = enqueue(handler, tmp_path, ["charge"])
    with worker() as process:
        wait_for_checkpoint(tmp_path, "charge")
        process.send(signal.SIGTERM)
        process.wait_for("action=worker_stopping")
        support.wait_for_renewal(job)  # twice, so that a runner has heard of it too
        support.wait_for_renewal(job)
        (tmp_path / "go charge").touch()
        assert process.wait() == 0

    assert (attempt_history(job), reload_job(job).failures) == ([(1, "released")], 0)
    assert not checkpoint_counts(tmp_path)["second-ship"]
    assert process.lines_with("outcome=released", "step=")


@pytest.mark.parametrize(
    ("handler", "obedient", "form", "outcome"),
    [
        pytest.param(close_in_thread, False, ["--processes", "1"], "released", id="supervised"),
        pytest.param(close_in_thread, False, [], "abandoned", id="alone"),
        pytest.param(close_in_thread, True, [], "released", id="obedient"),
        pytest.param(close_in_process, False, [], "released", id="killed runner"),
        pytest.param(close_in_process, True, [], "released", id="obedient runner"),
        pytest.param(close_in_coroutine, True, [], "released", id="cancelled coroutine"),
    ],
)
def test_a_job_goes_on_after_a_deploy_interrupted_the_step_that_deleted_its_argument(
    tmp_path, handler, obedient, form, outcome
):
    job = Job.objects.get(pk=handler.enqueue(Account.objects.create(cents=1), str(tmp_path), obedient).id)
    grace = "60" if obedient or handler is close_in_process else "0.5"  # the others never stop
    with worker("--shutdown-timeout", "0", *form, BACKWAVE_TEST_STOP_GRACE=grace) as process:
        wait_for_checkpoint(tmp_path, "deleted")
        process.send(signal.SIGTERM)
        assert process.wait() == 0
    support.end_lease(job)

    with worker():
        wait_until(lambda: reload_job(job).job_state.is_terminal)

    assert attempt_history(job) == [(1, outcome), (2, "succeeded")]


@pytest.mark.parametrize("stops_in_step", [True, False], ids=["in a step", "between steps"])
def test_a_row_that_somebody_else_deletes_after_a_deploy_ends_the_job(tmp_path, stops_in_step):
    account = Account.objects.create(cents=1)
    job = Job.objects.get(pk=charge.enqueue(account, str(tmp_path), stops_in_step).id)
    with worker("--shutdown-timeout", "0", BACKWAVE_TEST_STOP_GRACE="60") as process:
        wait_for_checkpoint(tmp_path, "waiting")
        process.send(signal.SIGTERM)
        assert process.wait() == 0
    account.delete()

    with worker():
        wait_until(lambda: reload_job(job).job_state.is_terminal)

    assert attempt_history(job) == [(1, "released"), (2, "failed")]
    assert reload_job(job).cause.startswith("RowGone")
    assert not Entry.objects.exists()


def test_sleeping_jobs_hold_no_worker_slot_or_lease():
    with worker("--concurrency", "1"):
        sleepers = [enqueue("sleeper", 3600, max_attempts=1) for _ in range(20)]
        wait_until(lambda: Attempt.objects.filter(outcome="snoozed").count() == 20)
        short = enqueue("sleeper", 1.5, max_attempts=1)
        wait_for_output(short)
        assert not Lease.objects.exists()
        operations.run_now([each.pk for each in sleepers])
        assert [wait_for_output(each) for each in sleepers] == [None] * 20

    mark = Mark.objects.get(job_id=short.pk)
    assert mark.begun_at + timedelta(seconds=1.4) <= mark.until <= mark.done_at
    assert set(Job.objects.values_list("attempt", "failures")) == {(2, 0)}


@pytest.mark.parametrize("when", ["before", "leaving", "waiting"])
def test_an_event_is_received_whenever_it_comes(tmp_path, when):
    with worker():
        job = enqueue("approval", 3600, tmp_path)
        for place in ("before", "leaving"):
            wait_for_checkpoint(tmp_path, place)
            if when == place:
                assert send_event(job, "approved", when)
            (tmp_path / f"go {place}").touch()
        if when == "waiting":
            wait_for_state(job, JobState.READY)
            assert send_event(job, "approved", when)

        assert wait_for_output(job) == when

    assert (Event.objects.count(), reload_job(job).attempt) == (0, 1 if when == "before" else 2)


@pytest.mark.parametrize("count", [30, 500])
def test_events_racing_the_start_or_timeout_of_a_receive_are_not_lost(count):
    random, sent = Random(count), {}
    with worker(), worker():
        for number in range(count):
            job = enqueue("approval", 3600)
            time.sleep(random.uniform(0, 0.02))
            with transaction.atomic():
                send_event(job, "approved", number)
            sent[job] = number
        assert {job: wait_for_output(job) for job in sent} == sent
        assert not Event.objects.exists()

        jobs = [enqueue("approval", 1 + number / 100) for number in range(count)]
        marks = Mark.objects.filter(job_id__in=[job.pk for job in jobs])
        wait_until(lambda: marks.count() == count)
        in_time = set()
        for job_id, until in marks.order_by("until").values_list("job_id", "until"):
            time.sleep(max(0, (until - datetime.now(UTC)).total_seconds() + random.uniform(-0.02, 0.06)))
            send_event(job_id, "approved", "sent")
            if datetime.now(UTC) < until:
                in_time.add(job_id)
        ends = {job.pk: wait_for_output(job) for job in jobs}

    assert {ends[job_id] for job_id in in_time} <= {"sent"}
    assert sorted(Event.objects.values_list("job_id", flat=True)) == sorted(
        job_id for job_id, end in ends.items() if end == "timed out"
    )


def set_two_failures(job):
    Job.objects.filter(pk=job.pk).update(failures=2)
    return job


def test_timeout_and_runner_crash_count_failures_from_the_last_completed_step(tmp_path):
    hangs = set_two_failures(enqueue("advances_and_hangs", tmp_path, max_attempts=3, timeout_seconds=3))
    dies = set_two_failures(enqueue("advances_and_dies", max_attempts=3))
    with worker() as process:
        process.wait_for(str(hangs.pk), "outcome=timed_out", "step=hang failures=1/3")
        process.wait_for(str(dies.pk), "outcome=failed", "failures=1/3")
        (tmp_path / "go hang").touch()


def test_a_last_try_that_times_out_or_crashes_is_the_failure_of_a_step_with_options():
    calls = [("ships_in_process", how) for how in ("hangs", "dies", "works")]
    jobs = [enqueue(*call, max_attempts=1) for call in (*calls, ["ships_in_thread"], ["ships_in_coroutine"])]
    with worker():
        assert [wait_for_output(job) for job in jobs] == [
            "TimedOut",
            "ProcessDied",
            None,
            "TimedOut",
            "TimedOut",
        ]

    assert [outcome for _, outcome in attempt_history(jobs[0])] == ["timed_out", "timed_out", "succeeded"]
    assert {reload_job(job).max_attempts for job in jobs} == {1}


def test_worker_killed_on_a_steps_last_attempt_fails_the_step_with_attempt_abandoned(tmp_path):
    job = enqueue("ships_once", tmp_path, max_attempts=1)
    with worker() as process:
        wait_for_checkpoint(tmp_path, "ship")
        process.send(signal.SIGKILL)
    support.end_lease(job)

    with worker():
        assert (wait_for_output(job), checkpoint_counts(tmp_path)) == ("AttemptAbandoned", {"ship": 1})


def test_a_cancel_reaches_the_coroutine_of_a_step(tmp_path):
    with worker():
        job = enqueue("awaits_long", tmp_path)
        wait_until(lambda: read_journal(tmp_path / "journal"))
        operations.cancel([job.pk])

        wait_for_state(job, JobState.CANCELLED)


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.parametrize("seconds", [0, 1.2], ids=["quick", "slow"])
def test_a_step_that_outlives_its_connection_is_recorded(tmp_path, seconds):
    with worker():
        job = enqueue("outlives_its_connection", tmp_path, seconds)
        wait_for_output(job)

    assert (attempt_history(job), read_journal(tmp_path / "journal")) == ([(1, "succeeded")], ["cut"])


@pytest.mark.only_on("postgres")
def test_in_repeatable_read_a_write_to_the_jobs_row_does_not_repeat_a_step(tmp_path):
    options = json.dumps({"options": r"-c default_transaction_isolation=repeatable\ read"})
    job = enqueue("ledger_in_thread", tmp_path, ["charge"])
    with worker(BACKWAVE_TEST_OPTIONS=options):
        wait_for_checkpoint(tmp_path, "charge")
        with transaction.atomic():
            Job.objects.update(priority=1)
            (tmp_path / "go charge").touch()
            wait_until(has_lock_waiters)
        wait_for_output(job)

    assert (attempt_history(job), checkpoint_counts(tmp_path)["charge"]) == ([(1, "succeeded")], 1)


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize(
    "options",
    [
        {"server_side_binding": True},
        {"cursor_factory": "psycopg.Cursor"},
        {"pool": True},
    ],
    ids=["binding", "cursor", "pool"],
)
def test_steps_work_with_other_options_of_the_connection(tmp_path, options):
    with worker(BACKWAVE_TEST_OPTIONS=json.dumps(options)):
        jobs = enqueue("ledger_in_thread", tmp_path, []), enqueue("approval", 1)

        assert [wait_for_output(job) for job in jobs] == [None, "timed out"]
    assert not Attempt.objects.filter(outcome="failed").exists()


@pytest.mark.only_on("postgres", "mysql")
def test_context_once_opens_a_second_connection_only_if_the_first_is_lost():
    with worker():
        told = wait_for_output(enqueue("marks_once"))

    assert told == {"opened": [["default"], ["default", "default (second)"]], "first": [True] * 21}
    assert Mark.objects.exclude(done_at=None).count() == 21


def test_a_step_inside_an_iterator_is_recorded(tmp_path):
    """On SQLite that connection reads an old snapshot once a heartbeat has committed, and can't write."""
    Entry.objects.bulk_create(Entry(key=key) for key in "abcd")
    with worker():
        job = enqueue("mails_from_an_iterator", tmp_path)
        wait_for_checkpoint(tmp_path, "a")
        support.wait_for_renewal(job)
        (tmp_path / "go a").touch()
        wait_for_output(job)

    assert (attempt_history(job), checkpoint_counts(tmp_path)) == (
        [(1, "succeeded")],
        dict.fromkeys("abcd", 1),
    )


@pytest.mark.only_on("sqlite")
def test_an_atomic_step_that_an_iterator_keeps_from_beginning_counts_as_a_failure(tmp_path):
    Entry.objects.bulk_create(Entry(key=key) for key in "abcd")
    with worker():
        for folder in (tmp_path / str(number) for number in range(5)):
            folder.mkdir()
            job = enqueue("books_from_an_iterator", folder)
            wait_for_checkpoint(folder, "a")
            support.wait_for_renewal(job)
            (folder / "go a").touch()
            attempts = Attempt.objects.filter(job_id=job.pk, number=1)
            wait_until(attempts.exists)
            # If somebody writes at that moment, SQLite only says "busy", and the job is rightly put off.
            if (first := attempts.get()).outcome != "released":
                break

    assert (first.outcome, "loop over list(queryset)" in first.message) == ("failed", True)


@pytest.mark.only_on("sqlite")
def test_an_iterator_that_another_job_has_left_hides_no_finished_step(tmp_path):
    Entry.objects.bulk_create(Entry(key=key) for key in "abcd")
    with worker("--concurrency", "1"):
        wait_for_output(enqueue("keeps_an_iterator"))
        with transaction.atomic():
            job = enqueue("advances_and_hangs", tmp_path)
            Job.objects.filter(pk=job.pk).update(attempt=1)
            now = datetime.now(UTC)
            Mark.objects.create(job=job, name="/hang", kind="step", attempt=1, begun_at=now, done_at=now)
        (tmp_path / "go hang").touch()
        wait_for_output(job)

    assert checkpoint_counts(tmp_path) == {}


def test_monitoring_counts_a_failure_that_the_handler_has_caught():
    job = enqueue("compensates")
    with worker("--drain") as process:
        assert process.wait() == 0

    assert reload_job(job).output == "refunded"
    counted = Tally.objects.filter(name=job.name).values_list("outcome", "error")
    assert set(counted) == {("failed", "ValueError"), ("succeeded", "")}


def test_a_job_in_a_runner_gives_the_only_slot_to_its_parts(tmp_path):
    job = enqueue("sum_cubes_in_process", tmp_path, [])

    with worker("--concurrency", "1", "--drain") as process:
        assert process.wait() == 0

    assert reload_job(job).output == 35
    assert process.lines_with("outcome=waiting", "step=cubes parts=2 parts_ended=0")


@pytest.mark.only_on("postgres", "mysql")
def test_one_job_is_refused_if_four_become_each_others_parts_at_once(tmp_path):
    ids = [new_id() for _ in range(4)]
    jobs = [enqueue("wait_in_a_ring", tmp_path, ids[n - 1], len(ids), id=pk) for n, pk in enumerate(ids)]

    with worker("--concurrency", "4", "--drain") as process:
        process.wait()

    assert sorted(reload_job(job).job_state.label for job in jobs) == ["dead-lettered", *["succeeded"] * 3]
