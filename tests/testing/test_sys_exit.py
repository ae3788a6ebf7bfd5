"""A handler that calls a command which ends in `sys.exit(0)` succeeds, unless that leaves atomic work."""

import sys

import pytest
from asgiref.sync import sync_to_async

from django_backwave import JobState, job
from django_backwave.testing import run_jobs
from tests.app.models import Entry

pytestmark = pytest.mark.django_db


def command(key="imported"):
    Entry.objects.create(key=key)
    sys.exit(0)


async def async_command(key="imported"):
    await sync_to_async(command)(key)


@job
def plain():
    command()


@job
async def on_loop():
    await async_command()


@job(takes_context=True, steps=["first"])
def after_a_step(context):
    context.step("first", int)
    command()


@job(takes_context=True, steps=["plain", "async"])
def in_steps(context):
    context.step("plain", command, "plain")
    context.step("async", async_command, "async")


@pytest.mark.parametrize(
    ("task", "rows"),
    [(plain, 1), (on_loop, 1), (after_a_step, 1), (in_steps, 2)],
)
def test_handler_calling_sys_exit_0_succeeds_and_keeps_its_writes(task, rows):
    result = task.enqueue()

    assert len(run_jobs()) == 1

    result.refresh()
    assert (result.state, result.output, Entry.objects.count()) == (JobState.SUCCEEDED, None, rows)


@job(atomic=True, discard_on=SystemExit)
def discarding():
    command()


@job(atomic=True, give_up_on=SystemExit)
def giving_up():
    command()


@job(atomic=True, retry_on=(OSError, SystemExit))
def retrying():
    command()


@job(discard_on=SystemExit)
async def discarding_on_loop():
    await sync_to_async(sys.exit)()


@job(takes_context=True, steps=["check", "charge"], give_up_on=SystemExit)
def giving_up_in_a_step(context):
    context.step("check", sys.exit)
    context.step("charge", command)


@pytest.mark.parametrize(
    ("task", "state"),
    [
        (discarding, JobState.CANCELLED),
        (giving_up, JobState.DEAD_LETTERED),
        (retrying, JobState.READY),
        (discarding_on_loop, JobState.CANCELLED),
        (giving_up_in_a_step, JobState.DEAD_LETTERED),
    ],
)
def test_discard_on_give_up_on_and_retry_on_apply_if_they_list_system_exit(task, state):
    result = task.enqueue()

    run_jobs(raise_errors=False)

    result.refresh()
    assert (result.state, Entry.objects.count()) == (state, 0)


def debit_and_exit(status):
    Entry.objects.create(key=f"debit {Entry.objects.count()}")
    sys.exit(status)


@job(atomic=True)
def exits_in_atomic_job(status):
    debit_and_exit(status)


@job(takes_context=True)
def exits_in_atomic_block(context, status):
    with context.atomic():
        debit_and_exit(status)


@job(takes_context=True, steps=["debit"])
def exits_in_atomic_step(context, status):
    context.step("debit", debit_and_exit, status, atomic=True)


@pytest.mark.parametrize("status", [None, 0])
@pytest.mark.parametrize("task", [exits_in_atomic_job, exits_in_atomic_block, exits_in_atomic_step])
def test_an_exit_from_atomic_work_rolls_back_and_is_not_retried(task, status):
    result = task.enqueue(status)

    run_jobs(raise_errors=False)

    result.refresh()
    assert (result.state, Entry.objects.count()) == (JobState.DEAD_LETTERED, 0)
    assert "return instead" in result.errors[-1].traceback


@job(atomic=True, retry_on=(Exception, SystemExit))
def retries_after_an_exit():
    debit_and_exit(None)


def test_an_exit_from_atomic_work_is_retried_if_retry_on_lists_it():
    result = retries_after_an_exit.enqueue()

    run_jobs(raise_errors=False)

    result.refresh()
    assert (result.state, Entry.objects.count()) == (JobState.READY, 0)
