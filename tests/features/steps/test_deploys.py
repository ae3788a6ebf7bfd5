"""Each row of the docs' table of deploys, with a job that sleeps meanwhile."""

from dataclasses import replace
from datetime import timedelta

import pytest

from django_backwave import GiveUp, StepFailed, why
from django_backwave.management.manifest import jobs
from django_backwave.models import Job
from tests.features.steps.support import DAY, STEP_NAMES, flow
from tests.support.commands import call_backwave_command
from tests.support.factories import NOW

MINUTE = timedelta(minutes=1)


@pytest.fixture(autouse=True)
def _short_unroutable_grace(settings):
    settings.BACKWAVE = {"UNROUTABLE_GRACE": 180}


def make_handler_with_steps(workflow, *names):
    def code(context):
        workflow.calls["starts"] += 1
        for name in names:
            context.sleep(name, DAY) if name == "pause" else context.step(name, workflow.does(name))

    return code


def step_call_counts(workflow):
    return {name: count for name, count in workflow.calls.items() if name != "starts"}


def step_names_without(word):
    return tuple(each for each in STEP_NAMES if each != word)


@pytest.mark.parametrize(
    ("names", "added"),
    [
        (("book", "pause", "charge", "ship"), {}),
        (("book", "pause", "ship"), {}),
        (("mail", "charge", "book", "pause", "ship"), {"mail": 1}),
    ],
    ids=["reordered", "removed", "added"],
)
def test_reordering_removing_or_adding_steps_repeats_no_finished_step(workflow, names, added):
    workflow.start(make_handler_with_steps(workflow, "charge", "book", "pause", "ship"))

    workflow.deploy(make_handler_with_steps(workflow, *names))
    workflow.run(DAY)

    assert (workflow.end[0], step_call_counts(workflow)) == (
        "succeeded",
        {"charge": 1, "book": 1, "ship": 1} | added,
    )


def test_step_loop_over_a_shrinking_list_processes_every_item(workflow):
    left = [1, 2, 3]

    def code(context):
        for number in list(left):
            context.step(f"mail:{number}", left.remove, number)
            context.sleep(f"pause:{number}", 60)

    workflow.start(code, until=DAY)

    assert (workflow.end[0], left) == ("succeeded", [])


def test_a_changed_length_does_not_move_a_sleep_that_has_begun(workflow):
    workflow.start(lambda context: context.sleep("pause", DAY))
    workflow.deploy(lambda context: context.sleep("pause", 1))
    Job.objects.update(due_at=NOW)

    workflow.run(MINUTE)

    assert (workflow.end[0], workflow.row.due_at) == ("ready", NOW + DAY)


def test_renamed_step_makes_the_job_unroutable_until_its_name_is_restored(workflow):
    workflow.start(make_handler_with_steps(workflow, "charge", "pause"))
    starts = workflow.calls["starts"]
    workflow.deploy(
        make_handler_with_steps(workflow, "pay", "pause"), steps=(*step_names_without("charge"), "pay")
    )
    named = f"'charge' of {flow.job_name} (1 job, such as {workflow.result.id})"
    assert named in call_backwave_command("doctor")[1], "the doctor tells at the deploy"

    runs = workflow.run(DAY + MINUTE)

    assert ({each.outcome for each in runs}, workflow.row.failures) == ({"unroutable"}, 0)
    assert workflow.calls["starts"] == starts
    assert "If it was renamed, give it its old name again. If it was removed, leave" in workflow.row.cause
    assert "recorded a step that their code lacks" in why(workflow.result).reasons[-1].text
    workflow.run(10 * MINUTE)
    assert "recorded a step that the workers' code lacks" in why(workflow.result).reasons[0].text

    workflow.deploy(make_handler_with_steps(workflow, "charge", "pause"), steps=STEP_NAMES)
    workflow.result.requeue()
    workflow.run()
    assert (workflow.end[0], step_call_counts(workflow)) == ("succeeded", {"charge": 1})


def test_renaming_a_step_that_awaits_a_retry_makes_the_job_unroutable(workflow):
    workflow.start(lambda context: context.step("charge", workflow.does("charge", TimeoutError())))

    workflow.deploy(make_handler_with_steps(workflow, "pay"), steps=("pay",))

    assert {each.outcome for each in workflow.run(MINUTE)} == {"unroutable"}


def test_changing_a_recorded_step_to_a_receive_quarantines_the_job(workflow):
    workflow.start(make_handler_with_steps(workflow, "approved", "pause"))
    workflow.deploy(lambda context: context.receive("approved", timeout=DAY))

    workflow.run(DAY + 10 * MINUTE)

    assert (workflow.end[0], workflow.row.failures) == ("quarantined", 0)
    assert "'approved' as a step, but now it is a receive" in workflow.row.cause


def test_doctor_reports_undeclared_steps_only_for_unfinished_jobs(plain_workflow):
    plain_workflow.start(make_handler_with_steps(plain_workflow, "charge", "pause"))
    assert "undeclared-steps" not in call_backwave_command("doctor")[1]
    plain_workflow.deploy(steps=())
    assert "warning: undeclared-steps" in call_backwave_command("doctor")[1]

    plain_workflow.result.cancel()

    assert "undeclared-steps" not in call_backwave_command("doctor")[1]


def test_an_expiry_from_before_the_steps_does_not_cancel_a_job_in_its_wait(workflow):
    workflow.deploy(make_handler_with_steps(workflow, "charge", "pause", "ship"), steps=())
    workflow.result = flow.using(expires=60).enqueue()
    workflow.deploy(steps=STEP_NAMES)

    workflow.run(DAY)

    assert workflow.end[0] == "succeeded"


@pytest.mark.parametrize(
    ("before", "after", "told"),
    [
        (("a",), ("a", "b"), None),
        (("a", "b"), ("a",), "'b' is no longer in steps"),
        ((), ("a",), "it gets its steps"),
        (("a",), (), "it loses its steps"),
    ],
)
def test_manifest_reports_breaking_changes_to_step_names(before, after, told):
    old, new = (
        jobs.loads(jobs.dumps({"flow": replace(jobs._build_entry(flow), steps=each)}))
        for each in (before, after)
    )

    assert [told in line for line in jobs.find_breaking_changes(old, new)] == ([True] if told else [])
    assert jobs._build_entry(flow).steps == tuple(sorted(STEP_NAMES))


def test_replay_that_skips_a_failed_step_logs_step_failure_skipped(plain_workflow, caplog):
    left = [1]

    def code(context):
        try:
            for number in list(left):
                context.step(f"book:{number}", plain_workflow.does("book", GiveUp()))
        except StepFailed:
            context.step("refund", left.clear)
            context.sleep("pause", 1)

    plain_workflow.start(code, until=MINUTE)

    assert (
        f"action=step_failure_skipped job={plain_workflow.result.id} name={flow.job_name} step=book:1"
        in caplog.text
    )
