"""A job that waits for its parts, under operations, keys and limits, and as operators see it."""

import logging
from uuid import UUID

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

from django_backwave import Limit, job, operations, why
from django_backwave.models import Job, Latch
from django_backwave.store.operate.inherited_values import find_blocked_by_failed_parent
from django_backwave.testing import run_jobs
from tests.features.steps.parts.support import GIVES_UP, run_only_the_workflow, square, start_waiting
from tests.features.steps.support import DAY, flow
from tests.store.latches.support import finish_job, job_states, prune, sweep


def reason_texts(workflow):
    return [each.text for each in why(workflow.result).reasons if each.code != "no-worker"]


def test_a_cancelled_job_leaves_its_parts_and_waits_for_them_after_a_requeue(workflow):
    first, second = start_waiting(workflow)
    operations.cancel([workflow.result.id])
    finish_job(first)

    operations.requeue([workflow.result.id])

    assert job_states(workflow.result, second) == "waiting ready"
    workflow.run()
    assert (workflow.end, Job.objects.count()) == (("succeeded", ["succeeded"] * 2), 3)


def test_a_job_that_is_cancelled_just_before_it_parks_stays_cancelled(plain_workflow):
    start_waiting(plain_workflow, before_parking=lambda *_: operations.cancel([plain_workflow.result.id]))

    plain_workflow.run()

    assert plain_workflow.end[0] == "cancelled"


def test_a_job_comes_back_with_the_part_that_cancelled_it(workflow):
    [part] = start_waiting(workflow, 1, if_failed="cancel")
    operations.cancel([part.id])
    sweep()
    assert reason_texts(workflow) == [f"It was cancelled because its part {part.id} was cancelled."]

    operations.requeue([part.id])
    workflow.run()

    assert workflow.end == ("succeeded", ["succeeded"])


@pytest.mark.parametrize(("done", "state"), [(True, "succeeded"), (False, "dead-lettered")])
def test_the_discard_of_a_dead_part_frees_or_fails_the_job(workflow, done, state):
    [part] = start_waiting(workflow, 1)
    finish_job(part, GIVES_UP)

    operations.discard([part.id], done=done)
    workflow.run()

    assert workflow.end[0] == state


def test_after_run_now_an_unfinished_part_stays_unfinished_for_the_handler(workflow):
    first, _ = start_waiting(workflow, then=lambda context: context.sleep("pause", DAY))
    finish_job(first)

    operations.run_now([workflow.result.id])
    run_only_the_workflow(workflow)
    workflow.run(DAY)

    assert workflow.end == ("succeeded", ["succeeded", "ready"])


def test_parts_that_expire_give_the_wait_a_deadline(workflow, clock):
    expiring = square.using(queue_name="unserved", expires=DAY)
    workflow.start(
        lambda context: context.wait_for("ship", expiring.enqueue, 2, if_failed="run_anyway")[0].state.label,
        limit=1,
    )
    clock.advance(2 * DAY)

    run_only_the_workflow(workflow)

    assert workflow.end == ("succeeded", "cancelled")


def test_a_copy_inherits_the_parents_and_enqueues_its_own_parts(plain_workflow):
    parent = square.enqueue(2)
    plain_workflow.start(
        lambda context: context.wait_for("ship", square.enqueue, 3)[0].id, key="a", after=parent
    )

    operations.run_again([plain_workflow.result.id])

    latches = Latch.objects.exclude(child_id=plain_workflow.result.id)
    assert [str(each.parent_id) for each in latches] == [parent.id]
    assert run_jobs()[-1].result.output not in (None, plain_workflow.end[1])


def test_a_copy_of_a_job_without_parts_sends_no_statement_to_look_for_them(db):
    parent = square.using(key="parent").enqueue(2)
    child = square.using(key="child", after=parent).enqueue(3)

    with CaptureQueriesContext(connection) as for_parent:
        find_blocked_by_failed_parent([UUID(parent.id)], using="default")
    with CaptureQueriesContext(connection) as for_child:
        find_blocked_by_failed_parent([UUID(child.id)], using="default")

    assert len(for_child) == len(for_parent)


def test_a_part_is_pruned_only_after_its_job_has_succeeded(plain_workflow, clock):
    first, _ = start_waiting(plain_workflow)
    finish_job(first)
    clock.advance(30 * DAY)
    prune()
    plain_workflow.run()
    assert plain_workflow.end == ("succeeded", ["succeeded"] * 2)

    prune()

    assert not Job.objects.filter(pk=first.id).exists()


def test_reading_a_pruned_job_that_a_key_returned_raises(plain_workflow, clock):
    keyed = square.using(key="a", unique_for="forever")
    keyed.enqueue(2)
    run_jobs()
    clock.advance(30 * DAY)
    prune()

    [run] = plain_workflow.start(lambda context: context.wait_for("ship", keyed.enqueue, 2)[0].output)

    assert type(run.error).__name__ == "ParentPruned"


def test_a_waiting_job_keeps_its_key_and_holds_back_its_children(plain_workflow):
    start_waiting(plain_workflow, key="a")
    child = square.using(after=plain_workflow.result).enqueue(2)

    assert flow.using(key="a").enqueue().id == plain_workflow.result.id
    assert not run_only_the_workflow(plain_workflow)
    assert plain_workflow.run()[-1].result.id == child.id


@job(takes_context=True, steps=["newer"], key="only", unique_for="pending")
def wait_for_own_replacement(context, is_first):
    if is_first:
        replacement = wait_for_own_replacement.using(on_conflict="replace")
        return context.wait_for("newer", replacement.enqueue, False)[0].output + 1
    return 1


def test_a_job_can_wait_for_its_own_replacement(db):
    wait_for_own_replacement.enqueue(True)

    assert run_jobs()[-1].result.output == 2


@job(takes_context=True, steps=["pause", "older"], key="only", unique_for="pending")
def wait_for_replaced_job(context, older_id):
    if older_id:
        return context.wait_for("older", lambda: older_id)[0].output, len(context.parents())
    if context.attempt == 1:
        wait_for_replaced_job.using(on_conflict="replace").enqueue(str(context.job_id))
    context.sleep("pause", DAY)
    return "slept"


def test_a_replacement_can_wait_for_the_job_that_it_replaces(db, clock):
    older = wait_for_replaced_job.enqueue(None)

    run_jobs(until=2 * DAY)

    assert Job.objects.exclude(pk=older.id).get().output == ["slept", 0]


@job(takes_context=True, steps=["inner"], limit=Limit("nested-waits", at_once=1))
def nest_under_a_limit(context, depth):
    inner = context.wait_for("inner", lambda: nest_under_a_limit.enqueue(depth - 1) if depth else [])
    return [context.fence, *(inner[0].output if inner else [])]


def test_a_waiting_job_gives_its_place_to_its_part_and_takes_a_new_one(db):
    nest_under_a_limit.enqueue(1)

    outer, inner = run_jobs()[-1].result.output

    assert outer > inner


def test_why_and_the_page_count_the_ended_parts_and_name_a_dead_one(plain_workflow, superuser):
    first, second, _ = start_waiting(plain_workflow, 3)
    finish_job(first)
    finish_job(second, GIVES_UP)

    page, confirmation = (
        superuser.get(reverse(f"admin:django_backwave_job_{view}", args=[plain_workflow.result.id])).text
        for view in ("change", "run_now")
    )

    assert reason_texts(plain_workflow) == [
        f"Its part {second.task.job_name} is dead-lettered.",
        "It waits for its parts in the step “ship”. Ended so far: 2 of 3.",
        f"Its first unfinished part is {second.task.job_name}, which is ready.",
    ]
    for text in ("Ended so far: 2 of 3", "2 of 3 parts ended", f"{second.id}/requeue", "without its parts"):
        assert text in page
    assert "without its parts" in confirmation
    assert [(step.kind, step.state) for step in plain_workflow.result.steps()] == [("wait_for", "waiting")]


def test_why_hides_the_suffix_of_the_step(plain_workflow):
    plain_workflow.start(lambda context: context.wait_for("mail:ana", square.enqueue, 2), limit=1)

    assert "“mail:…”" in reason_texts(plain_workflow)[0]


def test_the_log_counts_the_ended_parts_and_names_a_dead_one(plain_workflow, caplog):
    dead = square.enqueue(1)
    finish_job(dead, GIVES_UP)
    caplog.set_level(logging.INFO, "django_backwave")

    plain_workflow.start(lambda context: context.wait_for("ship", lambda: [dead, square.enqueue(2)]))

    [line] = [each for each in caplog.messages if "outcome=waiting" in each]
    assert line.endswith(f"step=ship parts=2 parts_ended=1 failed_part={dead.id}")
