"""What the handler, `why()` and a schedule do when a part doesn't succeed."""

from uuid import UUID

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_backwave import GiveUp, JobState, StepFailed, job, operations, schedules, why
from django_backwave.core.text.jsontext import decode_json, encode_json
from django_backwave.models import Job, Latch, Mark
from django_backwave.operations.effects import Effect, predict_effects
from django_backwave.store.latches.stranded_children import StrandedChildScan
from django_backwave.testing import run_jobs, run_schedules
from tests.app.models import Entry
from tests.features.steps.parts.support import GIVES_UP, run_only_the_workflow, start_waiting
from tests.features.steps.support import DAY, flow
from tests.store.latches.support import enqueue_job, finish_job, job_states, prune, sweep


@job(discard_on=Entry.DoesNotExist)
def read_missing_entry():
    Entry.objects.get(key="missing")


@job(max_attempts=1)
def require_entry():
    Entry.objects.get(key="fixed")


@job(takes_context=True, steps=["ship"])
async def undo_in_coroutine(context):
    try:
        await context.await_for("ship", read_missing_entry.enqueue)
    except StepFailed as error:
        return error.step


def cancel_and_sweep(*parts):
    operations.cancel([each.id for each in parts])
    sweep()


def start_with_undo(workflow, undo):
    """Run a job until it waits for a part. If that step fails, the job returns `undo(context)`."""
    parts = []

    def enqueue_part():
        parts.append(enqueue_job())
        return parts

    def code(context):
        try:
            context.wait_for("ship", enqueue_part)
        except StepFailed:
            return undo(context)
        return "shipped"

    workflow.start(code, limit=1)
    return parts[0]


class TestLostPart:
    def test_a_part_with_discard_on_dead_letters_its_job(self, workflow):
        workflow.start(lambda context: context.wait_for("ship", read_missing_entry.enqueue))

        part = Job.objects.get(name=read_missing_entry.job_name)
        assert workflow.end[0] == "dead-lettered"
        assert f"The part {part.pk} was cancelled" in workflow.end[1]

    def test_the_handler_can_undo_its_steps(self, workflow):
        cancel_and_sweep(start_with_undo(workflow, lambda context: context.step("mail", lambda: "undone")))

        workflow.run()

        assert workflow.end == ("succeeded", "undone")

    def test_an_async_handler_gets_the_failure(self, plain_workflow):
        result = undo_in_coroutine.enqueue()

        run_jobs(raise_errors=False)

        result.refresh()
        assert result.output == "ship"

    def test_the_step_fails_only_once_the_other_parts_have_ended(self, plain_workflow):
        first, second = start_waiting(plain_workflow)
        cancel_and_sweep(first)
        assert plain_workflow.end[0] == "waiting"

        finish_job(second)
        plain_workflow.run()

        assert plain_workflow.end[0] == "dead-lettered"

    def test_a_part_that_is_requeued_before_the_others_end_counts_again(self, plain_workflow):
        first, second = start_waiting(plain_workflow)
        cancel_and_sweep(first)
        operations.requeue([first.id])
        finish_job(second)
        assert plain_workflow.end[0] == "waiting"

        plain_workflow.run()

        assert plain_workflow.end == ("succeeded", ["succeeded"] * 2)

    def test_the_error_counts_the_other_lost_parts(self, plain_workflow):
        cancel_and_sweep(*start_waiting(plain_workflow, 3))

        plain_workflow.run()

        assert "was cancelled, and 2 more did not succeed" in plain_workflow.end[1]

    def test_a_dead_part_fails_the_step_only_when_it_is_due_for_pruning(self, plain_workflow, clock):
        [part] = start_waiting(plain_workflow, 1)
        finish_job(part, GIVES_UP)
        plain_workflow.run()
        assert plain_workflow.end[0] == "waiting"
        clock.advance(31 * DAY)

        prune()
        sweep()
        plain_workflow.run()

        assert plain_workflow.end[0] == "dead-lettered"
        assert f"The part {part.id} was dead-lettered" in plain_workflow.end[1]

    def test_a_part_that_is_discarded_as_done_after_it_was_due_for_pruning_counts(
        self, plain_workflow, clock
    ):
        first, second = start_waiting(plain_workflow)
        finish_job(first, GIVES_UP)
        clock.advance(31 * DAY)
        prune()
        sweep()

        operations.discard([first.id], done=True)
        finish_job(second)
        plain_workflow.run()

        assert plain_workflow.end[0] == "succeeded"

    def test_a_deleted_part_fails_the_step(self, plain_workflow):
        [part] = start_waiting(plain_workflow, 1)
        Job.objects.filter(pk=part.id).delete()
        Latch.objects.update(fresh=True)

        plain_workflow.run()

        assert f"The part {part.id} was deleted" in plain_workflow.end[1]

    def test_a_part_that_is_cancelled_before_its_job_parks_fails_the_step(self, plain_workflow):
        start_waiting(plain_workflow, 1, before_parking=cancel_and_sweep)

        plain_workflow.run()

        assert plain_workflow.end[0] == "dead-lettered"

    def test_the_scan_for_stranded_jobs_frees_the_job_too(self, plain_workflow):
        start_waiting(plain_workflow, 1)
        Latch.objects.update(ended_as=JobState.CANCELLED)

        StrandedChildScan().step(using="default")

        assert plain_workflow.end[0] == "ready"

    @pytest.mark.parametrize(("if_failed", "state"), [("wait", "dead-lettered"), ("cancel", "cancelled")])
    def test_the_latch_decides_for_a_step_that_has_not_recorded_if_failed(
        self, plain_workflow, if_failed, state
    ):
        [part] = start_waiting(plain_workflow, 1, if_failed=if_failed)
        detail = decode_json(Mark.objects.get().detail)
        del detail["if_failed"]
        Mark.objects.update(detail=encode_json(detail))

        cancel_and_sweep(part)
        plain_workflow.run()

        assert plain_workflow.end[0] == state

    @pytest.mark.parametrize("is_job_first", [True, False])
    def test_a_requeue_of_both_in_either_order_finishes_the_work(self, plain_workflow, is_job_first):
        [part] = start_waiting(plain_workflow, 1)
        cancel_and_sweep(part)
        plain_workflow.run()

        for each in (plain_workflow.result, part)[:: 1 if is_job_first else -1]:
            operations.requeue([each.id])
            plain_workflow.run()

        assert plain_workflow.end == ("succeeded", ["succeeded"])

    def test_a_requeue_of_the_job_alone_does_not_pass_the_part(self, plain_workflow):
        [part] = start_waiting(plain_workflow, 1)
        cancel_and_sweep(part)
        plain_workflow.run()

        operations.requeue([plain_workflow.result.id])
        plain_workflow.run()

        assert plain_workflow.end[0] == "waiting"
        assert "after-dead" in [each.code for each in why(plain_workflow.result).reasons]

    def test_a_requeue_of_the_part_does_not_stop_a_job_that_is_undoing_its_steps(self, plain_workflow):
        part = start_with_undo(plain_workflow, lambda context: context.sleep("pause", DAY) or "undone")
        cancel_and_sweep(part)
        plain_workflow.run()

        operations.requeue([part.id])

        assert plain_workflow.end[0] == "ready"
        plain_workflow.run(DAY)
        assert plain_workflow.end == ("succeeded", "undone")

    @pytest.mark.parametrize(
        ("if_failed", "effect"), [("wait", Effect.WAIT_FAILS), ("cancel", Effect.CANCELLED)]
    )
    def test_the_admin_counts_the_job_as_cancelled_only_if_its_part_would_cancel_it(
        self, plain_workflow, if_failed, effect
    ):
        [part] = start_waiting(plain_workflow, 1, if_failed=if_failed)

        assert predict_effects("cancel", [UUID(part.id)], {}, using="default").counts() == {effect: 1}

    def test_a_child_without_parts_is_cancelled_without_a_query_for_steps(self, db):
        parent = enqueue_job()
        child = enqueue_job(parent, if_failed="cancel")

        with CaptureQueriesContext(connection) as queries:
            finish_job(parent, GIVES_UP)

        assert job_states(child) == "cancelled"
        reads_of_steps = [each["sql"] for each in queries if Mark._meta.db_table in each["sql"]]
        assert all(Latch._meta.db_table in sql for sql in reads_of_steps)


def give_up_unless_the_part_succeeds(context):
    [part] = context.wait_for("ship", require_entry.enqueue, if_failed="run_anyway")
    if part.state != JobState.SUCCEEDED:
        raise GiveUp("a part has failed")


class TestAdvice:
    def test_it_names_the_part_whose_state_a_requeue_does_not_change(self, plain_workflow):
        plain_workflow.start(give_up_unless_the_part_succeeds)
        part = Job.objects.get(name=require_entry.job_name)
        Entry.objects.create(key="fixed")
        for job_id in (part.pk, plain_workflow.result.id):
            operations.requeue([job_id])
            plain_workflow.run()

        [reason] = why(plain_workflow.result).reasons

        assert reason.code == "given-up"
        assert f"always see that the part {part.pk} did not succeed" in reason.remedy

    def test_the_advised_run_again_succeeds(self, plain_workflow):
        plain_workflow.start(give_up_unless_the_part_succeeds, key="order:7")
        assert "use Run again" in why(plain_workflow.result).reasons[0].remedy
        Entry.objects.create(key="fixed")

        copy = operations.run_again([plain_workflow.result.id])[UUID(plain_workflow.result.id)]
        plain_workflow.run()

        assert Job.objects.get(pk=copy.job_id).state == JobState.SUCCEEDED

    def test_it_stays_a_requeue_if_all_parts_have_succeeded(self, plain_workflow):
        def give_up(context):
            raise GiveUp

        finish_job(*start_waiting(plain_workflow, 1, then=give_up))
        run_only_the_workflow(plain_workflow)

        assert why(plain_workflow.result).reasons[0].remedy.startswith("Fix the cause, then requeue it.")


@pytest.mark.parametrize(
    ("if_failed", "overlap", "jobs"),
    [("wait", False, 1), ("wait", True, 3), ("cancel", False, 3), ("run_anyway", False, 3)],
)
def test_a_dead_part_holds_up_a_schedule_unless_a_remedy_applies(plain_workflow, if_failed, overlap, jobs):
    plain_workflow.deploy(
        lambda context: len(context.wait_for("ship", require_entry.enqueue, if_failed=if_failed))
    )
    schedules.put("nightly", flow, "0 3 * * *", overlap=overlap)

    for _ in range(3):
        run_schedules("nightly", until=DAY)
        run_jobs(raise_errors=False)

    assert Job.objects.filter(name=flow.job_name).count() == jobs
