"""What a handler gets from `wait_for()`, and which uses are refused."""

from copy import deepcopy
from uuid import UUID

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_backwave import GiveUp, JobState, StepFailed, enqueue_many, job
from django_backwave.core.steps import StepRecord
from django_backwave.models import Job, Latch
from django_backwave.testing import run_jobs
from tests.features.steps.parts.support import square, start_waiting
from tests.features.steps.support import DAY


def outputs_of(function, *args, **kwargs):
    """Return a handler that waits for a function's jobs, and returns their outputs."""
    return lambda context: [each.output for each in context.wait_for("ship", function, *args, **kwargs)]


def enqueue_squares(count):
    return enqueue_many(square, [((number,), {}) for number in range(count)])


@pytest.mark.parametrize(
    ("function", "outputs"),
    [
        pytest.param(lambda: square.enqueue(3), [9], id="one result"),
        pytest.param(lambda: square.enqueue(3).id, [9], id="one id"),
        pytest.param(lambda: (square.enqueue(n) for n in (2, 3)), [4, 9], id="generator"),
        pytest.param(lambda: enqueue_squares(3), [0, 1, 4], id="enqueue_many"),
        pytest.param(lambda: enqueue_squares(12)[::-1], [n * n for n in range(12)][::-1], id="reversed"),
        pytest.param(lambda: [square.using(sequence="a").enqueue(n) for n in (2, 3)], [4, 9], id="sequence"),
        pytest.param(lambda: square.using(after=square.enqueue(2)).enqueue(3), [9], id="chain"),
    ],
)
def test_the_results_come_in_the_order_that_the_function_returned(workflow, function, outputs):
    workflow.start(outputs_of(function))

    assert workflow.end == ("succeeded", outputs)


@pytest.mark.parametrize("count", [0, 2])
def test_the_handler_continues_at_once_if_no_part_is_unfinished(plain_workflow, count):
    earlier = enqueue_squares(count)
    run_jobs()

    [run] = plain_workflow.start(outputs_of(list, earlier))

    assert run.result.output == [0, 1][:count]


def test_a_job_that_a_key_gives_to_two_calls_keeps_both_positions(workflow):
    def code(context):
        parts = context.wait_for("ship", lambda: [square.using(key=f"k{n}").enqueue(n) for n in (2, 3, 2)])
        return [each.output for each in parts], parts[-1].output, parts.counts()[JobState.SUCCEEDED]

    workflow.start(code)

    assert workflow.end == ("succeeded", [[4, 9, 4], 4, 3])


def test_an_async_handler_awaits_its_parts(workflow):
    async def code(context):
        parts = await context.await_for("ship", enqueue_squares, count=3)
        return len(parts), [each.output async for each in parts]

    workflow.start(code)

    assert workflow.end == ("succeeded", [3, [0, 1, 4]])


def test_parents_and_the_parts_of_each_step_stay_apart(workflow):
    parent, finished = square.enqueue(2), square.enqueue(3)

    def code(context):
        early = context.parents()
        first = context.wait_for("ship", list, [finished, parent])
        assert len(early) == 1
        second = context.wait_for("mail", square.enqueue, 4)
        return [[each.output for each in group] for group in (context.parents(), first, second)]

    runs = workflow.start(code, after=parent)

    assert not any(isinstance(run.error, AssertionError) for run in runs)
    assert workflow.end == ("succeeded", [[4], [9, 4], [16]])
    assert {each.output for each in workflow.result.parents()} == {4, 9, 16}


def test_parents_and_parts_can_be_deep_copied(plain_workflow):
    def code(context):
        groups = deepcopy([context.parents(), context.wait_for("ship", square.enqueue, 3)])
        return [[each.output for each in group] for group in groups]

    plain_workflow.start(code, after=square.enqueue(2))

    assert plain_workflow.end == ("succeeded", [[4], [9]])


def test_parents_can_be_read_while_another_thread_records_a_step(plain_workflow, monkeypatch):
    def code(context):
        def record_a_step_meanwhile(step):
            patch.undo()
            context.step("mail", int)
            return step.latch_ids

        context.step("ship", int)
        with monkeypatch.context() as patch:
            patch.setattr(StepRecord, "latch_ids", property(record_a_step_meanwhile))
            return len(context.parents())

    plain_workflow.start(code, after=square.enqueue(2))

    assert plain_workflow.end == ("succeeded", 1)


@job(takes_context=True, steps=["halves"])
def count_leaves(context, depth):
    halves = context.wait_for("halves", lambda: [count_leaves.enqueue(depth - 1) for _ in "ab" if depth])
    return sum(each.output for each in halves) or 1


def test_parts_can_have_parts(db):
    count_leaves.enqueue(2)

    assert run_jobs()[-1].result.output == 4


def test_a_function_that_gives_up_leaves_no_parts_and_raises_step_failed(workflow):
    def enqueue_and_give_up():
        yield square.enqueue(2)
        raise GiveUp("no paper")

    def code(context):
        with pytest.raises(StepFailed, match="no paper"):
            context.wait_for("ship", enqueue_and_give_up)

    workflow.start(code)

    assert (workflow.end, Job.objects.count()) == (("succeeded", None), 1)


def test_a_step_whose_function_will_be_retried_is_not_shown_as_waiting(plain_workflow):
    plain_workflow.start(outputs_of(plain_workflow.does("ship", OSError())))
    assert [step.state for step in plain_workflow.result.steps()] == ["unfinished"]

    plain_workflow.deploy(outputs_of(square.enqueue, 3))
    plain_workflow.run(DAY)

    assert plain_workflow.end == ("succeeded", [9])


async def forgets_await(context):
    context.await_for("ship", list).close()


async def calls_the_sync_method(context):
    context.wait_for("ship", list)


def waits_for_its_grandchild(context):
    context.wait_for(
        "ship", lambda: square.using(after=square.using(after=context.job_id).enqueue(1)).enqueue(2)
    )


MISUSES = {
    "That is None. Return what": outputs_of(lambda: square.enqueue(1) and None),
    "Make one flat list": outputs_of(lambda: [[square.enqueue(1).id]]),
    "Of a dict, pass the values": outputs_of(lambda: {"a": square.enqueue(1)}),
    "10,000 jobs at most": outputs_of(lambda: iter(square.enqueue(1).id.lower, None)),
    "does not have": outputs_of(lambda: UUID(int=7)),
    "Write context.wait_for(name, send.enqueue, order_id)": outputs_of(square, 1),
    "got 'ignore'": outputs_of(list, if_failed="ignore"),
    "Give it a plain function": outputs_of(square.aenqueue, 1),
    "was not awaited": forgets_await,
    "await context.await_for": calls_the_sync_method,
    "is this job itself": lambda context: context.wait_for("ship", lambda: context.job_id),
    "waits for this job": waits_for_its_grandchild,
}


@pytest.mark.parametrize("message", MISUSES)
def test_a_misuse_dead_letters_the_job_and_leaves_no_parts(plain_workflow, message):
    [run] = plain_workflow.start(MISUSES[message])

    assert message in str(run.error)
    assert (plain_workflow.end[0], Job.objects.count(), Latch.objects.count()) == ("dead-lettered", 1, 0)


def test_a_job_in_a_sequence_is_refused_before_it_enqueues(plain_workflow):
    assert start_waiting(plain_workflow, sequence="a") == []
    assert "a job in a sequence can't wait" in plain_workflow.end[1]


def test_a_deleted_latch_fails_the_job_instead_of_leaving_its_part_out(plain_workflow):
    first, _ = start_waiting(plain_workflow)
    Latch.objects.filter(parent_id=first.id).delete()

    plain_workflow.run()

    assert "has 2 parts, but the table of latches has 1" in plain_workflow.end[1]


def test_a_wait_begins_without_a_statement_for_each_part(plain_workflow):
    with CaptureQueriesContext(connection) as sent:
        plain_workflow.start(outputs_of(enqueue_squares, 1000), limit=1)

    assert (plain_workflow.end[0], Latch.objects.count()) == ("waiting", 1000)
    assert len(sent) < 150
