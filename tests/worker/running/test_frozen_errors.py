"""An exception that is a frozen dataclass ends a job as any other does."""

import asyncio
from contextlib import asynccontextmanager, contextmanager
from dataclasses import FrozenInstanceError, dataclass

import pytest

from django_backwave import JobState, StepFailed, job, on_shard
from django_backwave.models import Attempt
from django_backwave.testing import run_jobs

pytestmark = pytest.mark.django_db


@dataclass(frozen=True)
class CardDeclined(Exception):
    reason: str


@dataclass(frozen=True, slots=True)
class CardExpired(Exception):
    reason: str


ERRORS = {"CardDeclined": CardDeclined, "CardExpired": CardExpired}
FINAL = {"give_up_on": (CardDeclined, CardExpired), "takes_context": True}


def raise_error(name):
    raise ERRORS[name]("no funds")


@job(**FINAL)
def raise_in_handler(context, name):
    raise_error(name)


@job(**FINAL)
async def raise_in_coroutine(context, name):
    raise_error(name)


@job(atomic=True, **FINAL)
def raise_in_atomic_job(context, name):
    raise_error(name)


@job(**FINAL)
def raise_in_atomic_block(context, name):
    with context.atomic():
        raise_error(name)


@job(**FINAL)
def raise_in_once_block(context, name):
    with context.once("charge"):
        raise_error(name)


@job(steps=["charge"], **FINAL)
def raise_between_steps(context, name):
    raise_error(name)


@job(steps=["charge"], **FINAL)
def raise_in_step(context, name):
    context.step("charge", raise_error, name)


@job(steps=["charge"], **FINAL)
def raise_in_atomic_step(context, name):
    context.step("charge", raise_error, name, atomic=True)


@contextmanager
def passive_hook(context):
    yield


@asynccontextmanager
async def passive_async_hook(context):
    yield


def assert_dead_lettered_for(result, name):
    result.refresh()
    assert (result.state, Attempt.objects.get().error_class) == (JobState.DEAD_LETTERED, f"{__name__}.{name}")


@pytest.mark.parametrize("name", ERRORS)
@pytest.mark.parametrize(
    "hooks", [[], [f"{__name__}.passive_hook", "django_backwave.contrib.opentelemetry.around"]], ids=len
)
@pytest.mark.parametrize(
    "task",
    [
        raise_in_handler,
        raise_in_coroutine,
        raise_in_atomic_job,
        raise_in_atomic_block,
        raise_in_once_block,
        raise_between_steps,
        raise_in_step,
        raise_in_atomic_step,
    ],
    ids=lambda task: task.name,
)
def test_give_up_on_matches_a_frozen_exception(task, hooks, name, settings, caplog):
    settings.BACKWAVE = {"AROUND": hooks}
    result = task.enqueue(name)

    run_jobs(raise_errors=False)

    assert_dead_lettered_for(result, name)
    assert "action=hook_failed" not in caplog.text


def test_frozen_exception_passes_an_async_hook(settings):
    settings.BACKWAVE = {"AROUND": [f"{__name__}.passive_async_hook"]}
    result = raise_in_coroutine.enqueue("CardDeclined")

    run_jobs(raise_errors=False)

    assert_dead_lettered_for(result, "CardDeclined")


@job(**FINAL)
async def raise_in_task_group(context, name):
    async def charge():
        with passive_hook(context):
            raise_error(name)

    async with asyncio.TaskGroup() as group:
        group.create_task(charge())


def test_give_up_on_matches_a_frozen_exception_in_a_group():
    result = raise_in_task_group.enqueue("CardDeclined")

    run_jobs(raise_errors=False)

    result.refresh()
    assert result.state is JobState.DEAD_LETTERED


@pytest.mark.parametrize("name", ERRORS)
def test_run_jobs_raises_the_frozen_exception_itself(name):
    raise_in_atomic_job.enqueue(name)

    with pytest.raises(ERRORS[name]):
        run_jobs()


@job(steps=["charge"], **FINAL)
def catch_errors(context, name):
    caught = []
    try:
        context.step("charge", raise_error, name, atomic=True)
    except StepFailed as failure:
        caught.append(failure.caused_by(ERRORS[name]))
    for block in (on_shard("default"), context.atomic()):
        try:
            with block:
                raise_error(name)
        except ERRORS[name] as error:
            caught.append(error.reason)
    return caught


@pytest.mark.parametrize("name", ERRORS)
def test_handler_catches_a_frozen_exception_from_our_blocks(name):
    result = catch_errors.enqueue(name)

    run_jobs(raise_errors=False)

    result.refresh()
    assert result.output == [True, "no funds", "no funds"]


@job(max_attempts=1)
def assign_to_a_caught_error():
    try:
        raise_error("CardDeclined")
    except CardDeclined as error:
        error.reason = "changed"


def test_handlers_own_assignment_to_a_frozen_exception_stays_the_error():
    assign_to_a_caught_error.enqueue()

    with pytest.raises(FrozenInstanceError):
        run_jobs()
