"""A handler that calls a command which ends in `sys.exit(0)` has succeeded, in each kind of job."""

import sys

import pytest
from asgiref.sync import sync_to_async

from django_backwave import JobState, job
from django_backwave.testing import run_jobs
from tests.app.models import Entry

pytestmark = [pytest.mark.django_db, pytest.mark.extra_on("postgres", "mysql")]


def command(key="imported"):
    Entry.objects.create(key=key)
    sys.exit(0)


async def async_command(key="imported"):
    await sync_to_async(command)(key)


@job
def plain():
    command()


@job(atomic=True)
def atomic():
    command()


@job
async def on_loop():
    await async_command()


@job(takes_context=True, steps=["first"])
def after_a_step(context):
    context.step("first", int)
    command()


@job(takes_context=True, steps=["plain", "atomic", "async"])
def in_steps(context):
    context.step("plain", command, "plain")
    context.step("atomic", command, "atomic", atomic=True)
    context.step("async", async_command, "async")


@pytest.mark.parametrize(
    ("task", "rows"), [(plain, 1), (atomic, 1), (on_loop, 1), (after_a_step, 1), (in_steps, 3)]
)
def test_it_runs_once_and_its_writes_stay(task, rows):
    result = task.enqueue()

    assert len(run_jobs()) == 1

    result.refresh()
    assert (result.state, result.output, Entry.objects.count()) == (JobState.SUCCEEDED, None, rows)
