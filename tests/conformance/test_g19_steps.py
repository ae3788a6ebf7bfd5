"""G19: a finished step never runs again, an atomic one commits with its mark, and no wake-up is lost."""

from contextlib import suppress
from datetime import timedelta
from uuid import UUID

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave import operations, send_event
from django_backwave.core.latches import IfFailed, Parent
from django_backwave.core.outcome import Snoozed
from django_backwave.core.steps import StepRecord
from django_backwave.exceptions import InvalidJob
from django_backwave.features.steps.store import events
from django_backwave.features.steps.store import marks as steps
from django_backwave.features.steps.store.parts import latch_to_parts
from django_backwave.models import Event, Job, Latch, Mark
from django_backwave.store.database.locking import write_transaction
from django_backwave.store.running.heartbeat import renew
from tests.features.steps import worker_support
from tests.features.steps.parts.support import (
    GIVES_UP,
    square,
    start_waiting,
)
from tests.features.steps.support import DAY, create_entry, entry_keys, plain_workflow  # noqa: F401
from tests.store.latches.support import enqueue_job, finish_job, sweep
from tests.store.races import run_behind_transaction
from tests.support.factories import (
    LEASE,
    NOW,
    OTHER_WORKER,
    WORKER,
    claim_again,
    claimed_job,
    job_row,
    make_report,
    now_plus,
    ready_job,
    second_connection,
    settle_reports,
)

pytestmark = [pytest.mark.guarantee("G19"), pytest.mark.django_db(transaction=True)]

DONE = StepRecord("charge", "step", NOW, done=True, result="1")
WAITING = StepRecord("approved:1", "receive", NOW, until=now_plus(999))
RECEIVES = Snoozed(999, receives=True)


def write_step(job, step=DONE, *, worker=WORKER, now=NOW):
    return steps.write_step_mark(step, job.key, worker=worker, using="default", now=now)


def test_only_the_attempt_with_the_live_lease_can_record_a_step():
    job, other = claimed_job(), claimed_job()

    assert not write_step(job, worker=OTHER_WORKER)
    assert not write_step(job._replace(attempt=2))
    assert not write_step(job, now=now_plus(LEASE))
    assert not Mark.objects.exists()
    assert write_step(job)
    settle_reports(make_report(other))
    assert not write_step(other)
    assert steps.load(job._replace(attempt=2).key, using="default") is None

    assert steps.load(job.key, using="default") == [DONE]


def test_a_finished_step_keeps_its_result():
    job = claimed_job()
    write_step(job, DONE._replace(done=False, result=None))
    write_step(job)

    assert write_step(job, DONE._replace(result="2"))

    assert steps.load(job.key, using="default") == [DONE]


@pytest.mark.slow
def test_four_crashes_repeat_no_finished_step_and_no_atomic_write(tmp_path):
    worker_support.crash_at_each_checkpoint(tmp_path, "ledger_in_thread")


@pytest.mark.parametrize("atomic", [False, True])
def test_a_step_whose_lease_is_lost_is_not_recorded_and_none_follows(plain_workflow, atomic):  # noqa: F811
    def loses():
        if atomic:
            create_entry()
        Job.objects.update(worker=OTHER_WORKER)

    def code(context):
        context.step("book", loses, atomic=atomic)
        context.step("ship", plain_workflow.does("ship"))

    plain_workflow.start(code, limit=1)

    assert (plain_workflow.marks(), entry_keys(), plain_workflow.calls) == ([], [], {})


def job_awaiting_event():
    """Return a running job that has looked for its event, and found none."""
    job = claimed_job()
    write_step(job, WAITING)
    return job


def test_an_event_that_comes_before_the_settle_of_a_wait_wakes_the_job():
    job = job_awaiting_event()
    events.send(job.job_id, "approved", "1", using="default", now=NOW)

    settle_reports(make_report(job, RECEIVES))

    assert job_row(job).due_at == NOW


def test_the_sender_wakes_the_job_after_its_commit_and_not_after_a_rollback():
    job = job_awaiting_event()
    settle_reports(make_report(job, RECEIVES))
    with suppress(KeyError), transaction.atomic():
        events.send(job.job_id, "approved", "1", using="default", now=NOW)
        raise KeyError
    assert (job_row(job).due_at, Event.objects.count()) == (now_plus(999), 0)

    with transaction.atomic():
        events.send(job.job_id, "approved", "1", using="default", now=now_plus(5))
        assert job_row(job).due_at == now_plus(999)

    assert job_row(job).due_at == now_plus(5)


def test_the_sweep_wakes_the_job_of_a_sender_that_has_died_after_its_commit():
    job, sweeper = job_awaiting_event(), events.EventSweeper()
    with transaction.atomic():
        events.send(job.job_id, "approved", "1", using="default", now=NOW)
        connection.run_on_commit.clear()
    assert sweeper.sweep(using="default", now=NOW) == (False, False), "it runs, so the event stays fresh"
    settle_reports(make_report(job, Snoozed(999)))

    assert sweeper.sweep(using="default", now=now_plus(4)) == (True, False)

    assert (job_row(job).due_at, Event.objects.get().fresh) == (now_plus(4), None)


@pytest.mark.needs("row_locks")
def test_an_open_transaction_of_a_sender_delays_no_heartbeat_settle_wake_or_claim():
    job = job_awaiting_event()
    with second_connection() as sender, transaction.atomic(using=sender):
        events.send(job.job_id, "approved", "1", using=sender, now=NOW)

        renewed = renew({job.key: None}, worker=WORKER, lease=LEASE, using="default", now=NOW)
        assert renewed[job.key].name == "RENEWED"
        events.send(job.job_id, "approved", "2", using="default", now=NOW)
        assert settle_reports(make_report(job, RECEIVES))[0].name == "APPLIED"
        again = claim_again(job)
        events.remove(events.oldest_event(job.job_id, ["approved"], using="default")[0], using="default")
        assert write_step(again, WAITING._replace(done=True))

    assert Event.objects.get().value == 1


def test_an_event_stays_if_its_step_is_not_recorded(plain_workflow, monkeypatch):  # noqa: F811
    plain_workflow.start(lambda context: context.receive("approved", timeout=DAY))
    send_event(plain_workflow.result, "approved", "ana")
    with monkeypatch.context() as patch:
        patch.setattr(steps, "write_step_mark", lambda *_, **__: False)
        plain_workflow.run(limit=1)
    assert Event.objects.count() == 1

    plain_workflow.run()

    assert (plain_workflow.end, Event.objects.count()) == (("succeeded", "ana"), 0)


def test_recording_a_step_and_loading_steps_on_resume_take_one_query_each(plain_workflow, monkeypatch):  # noqa: F811
    monkeypatch.setattr("django_backwave.features.steps.marks.CHECK_CONNECTION_AFTER_SECONDS", 999)
    counts = []

    def code(context):
        context.step("mail:first", int)  # with mysqlclient, it also asks whether a transaction is open
        with CaptureQueriesContext(connection) as sent:
            for number in range(20):
                context.step(f"mail:{number}", int)
        counts.append(sum(not each["sql"].startswith(("PREPARE", "SELECT pg_backend")) for each in sent))
        context.sleep("pause", 1)

    plain_workflow.start(code)
    with CaptureQueriesContext(connection) as sent:
        plain_workflow.run(timedelta(seconds=1))

    assert (plain_workflow.end[0], counts) == ("succeeded", [20, 0])
    assert sum(each["sql"].startswith("SELECT") and "backwave_mark" in each["sql"] for each in sent) == 1


def test_a_job_continues_only_when_its_last_part_has_succeeded(plain_workflow):  # noqa: F811
    first, second = start_waiting(plain_workflow)
    finish_job(first)
    assert plain_workflow.end[0] == "waiting"

    finish_job(second)

    assert plain_workflow.end[0] == "ready"
    plain_workflow.run(limit=1)
    assert (plain_workflow.end, Job.objects.count()) == (("succeeded", ["succeeded"] * 2), 3)


@pytest.mark.slow
def test_three_crashes_enqueue_the_parts_once(tmp_path):
    stops = ["in-atomic", "after-commit", "between"]

    job = worker_support.run_with_crashes(tmp_path, "sum_cubes_in_thread", stops)

    assert (job_row(job).output, Job.objects.count()) == (35, 3)


def test_an_attempt_whose_lease_is_lost_enqueues_no_parts(plain_workflow):  # noqa: F811
    def lose_lease_and_enqueue():
        Job.objects.update(worker=OTHER_WORKER)
        return square.enqueue(2)

    plain_workflow.start(lambda context: context.wait_for("ship", lose_lease_and_enqueue), limit=1)

    assert (Job.objects.count(), Latch.objects.count(), plain_workflow.marks()) == (1, 0, [])


def test_a_part_that_succeeds_before_the_job_has_parked_frees_it(plain_workflow):  # noqa: F811
    start_waiting(plain_workflow, 1, before_parking=finish_job)

    assert plain_workflow.end[0] == "ready"


@pytest.mark.parametrize("is_parked", [False, True])
@pytest.mark.parametrize(
    ("if_failed", "state"), [("wait", "waiting"), ("cancel", "cancelled"), ("run_anyway", "ready")]
)
def test_a_dead_part_has_the_effect_that_if_failed_names(plain_workflow, if_failed, state, is_parked):  # noqa: F811
    def fail(part):
        finish_job(part, GIVES_UP)

    [part] = start_waiting(plain_workflow, 1, if_failed=if_failed, before_parking=None if is_parked else fail)
    if is_parked:
        fail(part)
    sweep()

    assert plain_workflow.end[0] == state


def cancel_and_sweep(part):
    operations.cancel([part.id])
    sweep()


def cancel_and_requeue(part):
    cancel_and_sweep(part)
    operations.requeue([part.id])


@pytest.mark.parametrize("if_failed", list(IfFailed))
def test_a_job_waits_for_a_part_that_was_cancelled_and_requeued_before_it_parked(plain_workflow, if_failed):  # noqa: F811
    start_waiting(plain_workflow, 1, if_failed=if_failed, before_parking=cancel_and_requeue)
    sweep()
    assert plain_workflow.end[0] == "waiting"

    plain_workflow.run()

    assert plain_workflow.end == ("succeeded", ["succeeded"])


@pytest.mark.parametrize(
    ("if_failed", "operate", "state"),
    [("cancel", cancel_and_sweep, "cancelled"), ("run_anyway", cancel_and_requeue, "waiting")],
)
def test_a_job_does_not_pass_a_part_that_is_cancelled_just_after_its_commit(
    plain_workflow,  # noqa: F811
    if_failed,
    operate,
    state,
):
    def enqueue_part():
        part = enqueue_job()
        transaction.on_commit(lambda: operate(part))
        return part

    plain_workflow.start(
        lambda context: len(context.wait_for("ship", enqueue_part, if_failed=if_failed)), limit=1
    )
    sweep()

    assert plain_workflow.end[0] == state


def test_a_cancelled_part_fails_the_step_and_does_not_cancel_the_job(plain_workflow):  # noqa: F811
    [part] = start_waiting(plain_workflow, 1)

    cancel_and_sweep(part)
    plain_workflow.run()

    assert plain_workflow.end[0] == "dead-lettered"


def test_a_replay_still_sees_the_failure_of_a_part_that_was_requeued(plain_workflow):  # noqa: F811
    [part] = start_waiting(
        plain_workflow, 1, if_failed="run_anyway", then=lambda context: context.sleep("pause", DAY)
    )
    finish_job(part, GIVES_UP)
    plain_workflow.run()

    operations.requeue([part.id])

    assert plain_workflow.end[0] == "ready"
    plain_workflow.run(DAY)
    assert plain_workflow.end == ("succeeded", ["dead-lettered"])


def begin_wait(job, part_id, using="default"):
    with write_transaction(using):
        latch_to_parts(job, (Parent(part_id),), IfFailed.WAIT, using=using)


def test_a_job_cannot_wait_for_its_own_child():
    job = claimed_job()
    child = enqueue_job(after=job.job_id)

    with pytest.raises(InvalidJob, match=f"{child.id} waits for this job"):
        begin_wait(job, UUID(child.id))


@pytest.mark.needs("row_locks")
def test_of_two_jobs_that_begin_to_wait_for_each_other_the_second_is_refused():
    first, second = claimed_job(), claimed_job()

    with pytest.raises(InvalidJob, match="waits for this job"):
        run_behind_transaction(
            lambda using: begin_wait(first, second.job_id, using), lambda: begin_wait(second, first.job_id)
        )

    assert Latch.objects.get().child_id == first.job_id


@pytest.mark.needs("row_locks")
def test_a_wait_for_plain_parts_is_not_delayed_by_another_jobs_open_step():
    first, second = claimed_job(), claimed_job()
    with second_connection() as other, transaction.atomic(using=other):
        begin_wait(first, second.job_id, other)

        begin_wait(second, ready_job().pk)

        assert Latch.objects.get().child_id == second.job_id
