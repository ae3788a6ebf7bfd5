"""What the log, `why()` and a schedule do when a part doesn't succeed."""

import logging
from uuid import UUID

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave import GiveUp, JobState, job, operations, schedules, why
from django_backwave.core.text.jsontext import decode_json, encode_json
from django_backwave.models import Job, Latch, Mark
from django_backwave.store.latches.stranded_children import StrandedChildScan
from django_backwave.testing import run_jobs, run_schedules
from tests.app.models import Entry
from tests.features.steps.parts.support import GIVES_UP, run_only_the_workflow, start_waiting
from tests.features.steps.support import DAY, flow
from tests.store.latches.support import enqueue_job, finish_job, job_states, prune, sweep

committing = pytest.mark.django_db(transaction=True)


@job(discard_on=Entry.DoesNotExist)
def read_missing_entry():
    Entry.objects.get(key="missing")


@job(max_attempts=1)
def require_entry():
    Entry.objects.get(key="fixed")


@pytest.fixture
def cancel_lines(caplog):
    caplog.set_level(logging.INFO, "django_backwave.worker")
    return lambda: [each for each in caplog.records if "action=cancelled_by_part" in each.getMessage()]


def levels(records):
    return [each.levelname for each in records]


@committing
class TestLogLine:
    def test_a_part_with_discard_on_logs_a_warning(self, plain_workflow, cancel_lines):
        plain_workflow.start(lambda context: context.wait_for("ship", read_missing_entry.enqueue))

        [line] = cancel_lines()
        part = Job.objects.get(name=read_missing_entry.job_name)
        assert plain_workflow.end[0] == "cancelled"
        assert line.levelname == "WARNING"
        assert (
            f"job={plain_workflow.result.id} name={flow.job_name} step=ship part={part.pk} "
            "part_state=cancelled" in line.getMessage()
        )

    def test_if_failed_cancel_logs_at_info(self, plain_workflow, cancel_lines):
        first, second = start_waiting(plain_workflow, if_failed="cancel")

        finish_job(first, GIVES_UP)
        finish_job(second, GIVES_UP)

        assert levels(cancel_lines()) == ["INFO"]

    def test_if_failed_cancel_logs_at_info_for_a_step_of_release_1_1(self, plain_workflow, cancel_lines):
        [part] = start_waiting(plain_workflow, 1, if_failed="cancel")
        detail = decode_json(Mark.objects.get().detail)
        del detail["if_failed"]
        Mark.objects.update(detail=encode_json(detail))

        finish_job(part, GIVES_UP)

        assert levels(cancel_lines()) == ["INFO"]

    def test_an_operators_cancel_of_all_parts_logs_once_at_info(self, plain_workflow, cancel_lines):
        operations.cancel([each.id for each in start_waiting(plain_workflow, 3)])

        sweep()

        assert levels(cancel_lines()) == ["INFO"]

    def test_a_dead_part_logs_a_warning_only_when_it_is_pruned(self, plain_workflow, cancel_lines, clock):
        [part] = start_waiting(plain_workflow, 1)
        finish_job(part, GIVES_UP)
        assert cancel_lines() == []
        clock.advance(31 * DAY)

        prune()
        sweep()

        assert levels(cancel_lines()) == ["WARNING"]

    def test_a_part_that_is_cancelled_before_its_job_parks_logs_once(self, plain_workflow, cancel_lines):
        def cancel_and_sweep(part):
            operations.cancel([part.id])
            sweep()

        start_waiting(plain_workflow, 1, before_parking=cancel_and_sweep)
        sweep()

        assert plain_workflow.end[0] == "cancelled"
        assert len(cancel_lines()) == 1

    def test_the_scan_for_stranded_jobs_logs_too(self, plain_workflow, cancel_lines):
        start_waiting(plain_workflow, 1)
        Latch.objects.update(ended_as=JobState.CANCELLED)

        StrandedChildScan().step(using="default")

        assert levels(cancel_lines()) == ["WARNING"]

    def test_a_cancel_that_is_rolled_back_logs_nothing(self, plain_workflow, cancel_lines):
        [part] = start_waiting(plain_workflow, 1, if_failed="cancel")

        with transaction.atomic():
            finish_job(part, GIVES_UP)
            assert plain_workflow.end[0] == "cancelled"
            transaction.set_rollback(True)

        assert cancel_lines() == []

    def test_a_job_that_was_cancelled_before_its_part_logs_nothing(self, plain_workflow, cancel_lines):
        [part] = start_waiting(plain_workflow, 1)

        operations.cancel([plain_workflow.result.id, part.id])
        sweep()

        assert cancel_lines() == []

    def test_a_child_without_parts_gets_no_line_and_no_query_for_steps(self, db, cancel_lines):
        parent = enqueue_job()
        child = enqueue_job(parent, if_failed="cancel")

        with CaptureQueriesContext(connection) as queries:
            finish_job(parent, GIVES_UP)

        assert job_states(child) == "cancelled"
        assert cancel_lines() == []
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
