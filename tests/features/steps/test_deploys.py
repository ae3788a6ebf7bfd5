"""Each row of the docs' table of deploys, with a job that sleeps meanwhile."""

from dataclasses import replace
from datetime import timedelta

import pytest

from django_backwave import GiveUp, StepFailed, why
from django_backwave.management import manifest
from django_backwave.models import Job
from tests.features.steps.support import DAY, WORDS, flow
from tests.support.commands import run
from tests.support.factories import NOW

pytestmark = [pytest.mark.rest, pytest.mark.extra_on("postgres", "mysql")]


MINUTE = timedelta(minutes=1)


@pytest.fixture(autouse=True)
def _short_grace(settings):
    settings.BACKWAVE = {"UNROUTABLE_GRACE": 180}


def sequence(scene, *names):
    def code(context):
        scene.calls["starts"] += 1
        for name in names:
            context.sleep(name, DAY) if name == "pause" else context.step(name, scene.does(name))

    return code


def calls(scene):
    return {name: count for name, count in scene.calls.items() if name != "starts"}


def without(word):
    return tuple(each for each in WORDS if each != word)


@pytest.mark.parametrize(
    ("names", "added"),
    [
        (("book", "pause", "charge", "ship"), {}),
        (("book", "pause", "ship"), {}),
        (("mail", "charge", "book", "pause", "ship"), {"mail": 1}),
    ],
    ids=["reordered", "removed", "added"],
)
def test_a_step_is_known_by_its_name_alone(scene, names, added):
    scene.start(sequence(scene, "charge", "book", "pause", "ship"))

    scene.deploy(sequence(scene, *names))
    scene.run(DAY)

    assert (scene.end[0], calls(scene)) == ("succeeded", {"charge": 1, "book": 1, "ship": 1} | added)


def test_a_loop_over_the_rows_that_are_left_works(scene):
    left = [1, 2, 3]

    def code(context):
        for number in list(left):
            context.step(f"mail:{number}", left.remove, number)
            context.sleep(f"pause:{number}", 60)

    scene.start(code, until=DAY)

    assert (scene.end[0], left) == ("succeeded", [])


def test_a_changed_length_does_not_move_a_sleep_that_has_begun(scene):
    scene.start(lambda context: context.sleep("pause", DAY))
    scene.deploy(lambda context: context.sleep("pause", 1))
    Job.objects.update(due_at=NOW)

    scene.run(MINUTE)

    assert (scene.end[0], scene.row.due_at) == ("ready", NOW + DAY)


def test_a_renamed_step_holds_the_job_back_until_it_has_its_name_again(scene):
    scene.start(sequence(scene, "charge", "pause"))
    starts = scene.calls["starts"]
    scene.deploy(sequence(scene, "pay", "pause"), steps=(*without("charge"), "pay"))
    named = f"'charge' of {flow.job_name} (1 job, such as {scene.result.id})"
    assert named in run("doctor")[1], "the doctor tells at the deploy"

    runs = scene.run(DAY + MINUTE)

    assert ({each.outcome for each in runs}, scene.row.failures) == ({"unroutable"}, 0)
    assert scene.calls["starts"] == starts
    assert "If it was renamed, give it its old name again. If it was removed, leave" in scene.row.cause
    assert "recorded a step that their code lacks" in why(scene.result).reasons[-1].text
    scene.run(10 * MINUTE)
    assert "recorded a step that the workers' code lacks" in why(scene.result).reasons[0].text

    scene.deploy(sequence(scene, "charge", "pause"), steps=WORDS)
    scene.result.requeue()
    scene.run()
    assert (scene.end[0], calls(scene)) == ("succeeded", {"charge": 1})


def test_a_step_that_is_being_retried_holds_the_job_back_too(scene):
    scene.start(lambda context: context.step("charge", scene.does("charge", TimeoutError())))

    scene.deploy(sequence(scene, "pay"), steps=("pay",))

    assert {each.outcome for each in scene.run(MINUTE)} == {"unroutable"}


def test_a_step_that_has_become_a_wait_holds_the_job_back(scene):
    scene.start(sequence(scene, "approved", "pause"))
    scene.deploy(lambda context: context.receive("approved", timeout=DAY))

    scene.run(DAY + 10 * MINUTE)

    assert (scene.end[0], scene.row.failures) == ("quarantined", 0)
    assert "'approved' as a step, but now it is a receive" in scene.row.cause


def test_the_doctor_names_jobs_whose_handler_has_lost_all_steps_and_no_ended_ones(plain):
    plain.start(sequence(plain, "charge", "pause"))
    assert "undeclared-steps" not in run("doctor")[1]
    plain.deploy(steps=())
    assert "warning: undeclared-steps" in run("doctor")[1]

    plain.result.cancel()

    assert "undeclared-steps" not in run("doctor")[1]


def test_an_expiry_from_before_the_steps_does_not_cancel_a_job_in_its_wait(scene):
    scene.deploy(sequence(scene, "charge", "pause", "ship"), steps=())
    scene.result = flow.using(expires=60).enqueue()
    scene.deploy(steps=WORDS)

    scene.run(DAY)

    assert scene.end[0] == "succeeded"


@pytest.mark.parametrize(
    ("before", "after", "told"),
    [
        (("a",), ("a", "b"), None),
        (("a", "b"), ("a",), "'b' is no longer in steps"),
        ((), ("a",), "it gets its steps"),
        (("a",), (), "it loses its steps"),
    ],
)
def test_the_manifest_follows_the_words(before, after, told):
    old, new = (
        manifest.loads(manifest.dumps({"flow": replace(manifest._build_entry(flow), steps=each)}))
        for each in (before, after)
    )

    assert [told in line for line in manifest.find_breaking_changes(old, new)] == ([True] if told else [])
    assert manifest._build_entry(flow).steps == tuple(sorted(WORDS))


def test_a_job_that_passes_by_its_recorded_failure_is_logged(plain, caplog):
    left = [1]

    def code(context):
        try:
            for number in list(left):
                context.step(f"book:{number}", plain.does("book", GiveUp()))
        except StepFailed:
            context.step("refund", left.clear)
            context.sleep("pause", 1)

    plain.start(code, until=MINUTE)

    assert (
        f"action=step_failure_skipped job={plain.result.id} name={flow.job_name} step=book:1" in caplog.text
    )
