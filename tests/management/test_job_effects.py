"""``backwave_jobs`` names what a change does to other jobs."""

import json

import pytest

from django_backwave.models import Action
from tests.features.steps.parts.support import start_waiting
from tests.features.steps.support import DAY, plain_workflow  # noqa: F401
from tests.store.latches.support import FATAL, enqueue_job, finish_job, sweep
from tests.support.commands import call_backwave_command

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]


def output_lines(*arguments):
    return call_backwave_command("jobs", *arguments)[1].splitlines()


def child_cancelled_by_its_parent():
    child = enqueue_job(parent := enqueue_job(), if_failed="cancel")
    finish_job(parent, FATAL)
    sweep()
    return child


def test_cancel_of_parts_names_the_dead_letter_once(plain_workflow):  # noqa: F811
    start_waiting(plain_workflow, 3)

    assert output_lines("cancel", "--state", "ready", "--noinput") == [
        "3 jobs will be cancelled. "
        "1 job waiting for these parts will be dead-lettered, unless StepFailed is caught.",
        "cancelled: 3",
    ]


def test_answer_counts_children_that_were_enqueued_after_the_question(monkeypatch):
    parent = enqueue_job(queue_name="mail")
    monkeypatch.setattr("builtins.input", lambda: enqueue_job(parent) and "yes")

    assert output_lines("cancel", "--queue", "mail")[-2:] == [
        "The jobs after them have changed since the count.",
        "1 job after them will be cancelled too.",
    ]


def test_cancel_of_a_child_that_its_parent_has_cancelled_is_reported_and_recorded():
    child = child_cancelled_by_its_parent()

    assert output_lines("cancel", child.id) == [f"{child.id}: kept cancelled"]
    assert Action.objects.get().result == "kept cancelled"


def test_json_has_the_result_of_the_api_for_such_a_child():
    child = child_cancelled_by_its_parent()

    printed = json.loads("".join(output_lines("cancel", child.id, "--json")))

    assert printed["results"] == {child.id: "already finished"}


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_cancel_of_such_a_child_exits_with_1_as_for_any_finished_job(options):
    assert call_backwave_command("jobs", "cancel", child_cancelled_by_its_parent().id, *options)[0] == 1


def test_run_now_by_id_says_that_the_wait_for_an_event_goes_on(plain_workflow):  # noqa: F811
    plain_workflow.start(lambda context: context.receive("approved", timeout=DAY))
    job_id = plain_workflow.result.id

    assert output_lines("run-now", job_id)[1] == f"{job_id} will go on waiting for the event."
