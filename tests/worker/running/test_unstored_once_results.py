"""A `once()` block whose result can't be stored is not repeated by a retry."""

from contextlib import suppress
from datetime import timedelta

import pytest

from django_backwave import GiveUp, JobState, Retry, Snooze, job
from django_backwave.client import registry
from django_backwave.exceptions import InvalidOutput
from django_backwave.models import Mark
from django_backwave.testing import run_jobs
from django_backwave.testing.clock import current_virtual_clock

pytestmark = pytest.mark.django_db

NAN = float("nan")
sent = []


@pytest.fixture(autouse=True)
def _own_registry(monkeypatch):
    monkeypatch.setattr(registry._registry, "_tasks", {})
    sent.clear()


def send(context, result=NAN):
    with context.once("send") as once:
        if not once.done:
            sent.append(context.attempt)
            once.result = result


def send_ignoring_the_error(context):
    with suppress(InvalidOutput):
        send(context)


def run_to_the_end(handler, **options):
    result = job(handler, takes_context=True, max_attempts=3, **options).enqueue()
    run_jobs(until=timedelta(hours=1), raise_errors=False)
    result.refresh()
    return result


def turn_errors_into_retry(context):
    try:
        send(context)
    except Exception as error:
        raise Retry(1, "the gateway is down") from error


async def turn_errors_into_retry_in_a_coroutine(context):
    try:
        async with context.once("send") as once:
            sent.append(context.attempt)
            once.result = NAN
    except Exception as error:
        raise Retry(1, "the gateway is down") from error


def turn_errors_into_retry_in_a_step(context):
    context.step("send", turn_errors_into_retry, context)


def fail_later(context):
    send_ignoring_the_error(context)
    raise OSError("the gateway is down")


@pytest.mark.parametrize(
    ("handler", "options"),
    [
        (turn_errors_into_retry, {}),
        (turn_errors_into_retry_in_a_coroutine, {}),
        (turn_errors_into_retry_in_a_step, {"steps": ["send"]}),
        (fail_later, {}),
    ],
)
def test_attempt_that_would_be_retried_is_dead_lettered(handler, options):
    result = run_to_the_end(handler, **options)

    assert sent == [1]
    assert result.state is JobState.DEAD_LETTERED
    assert result.cause.startswith("InvalidOutput: Number that is not valid JSON")
    assert "the gateway is down" in result.errors[0].traceback
    assert not Mark.objects.filter(done_at__isnull=False).exists()


def send_at_most_once(context):
    try:
        with context.once("send") as once:
            if once.first:
                sent.append(context.attempt)
                once.result = NAN
    except Exception as error:
        raise Retry(1) from error


def look_up_a_begun_effect(context):
    try:
        with context.once("send") as once:
            if once.first:
                sent.append(context.attempt)
                once.result = NAN
            elif not once.done:
                once.result = "a receipt"
    except Exception as error:
        raise Retry(1) from error


@pytest.mark.parametrize("handler", [send_at_most_once, look_up_a_begun_effect])
def test_job_is_retried_if_its_block_tells_a_begun_effect_from_a_new_one(handler):
    assert run_to_the_end(handler).state is JobState.SUCCEEDED
    assert sent == [1]


def time_out(context):
    send_ignoring_the_error(context)
    current_virtual_clock().advance(timedelta(seconds=11))
    context.raise_if_stopped()


def test_attempt_that_stops_at_its_timeout_is_dead_lettered():
    assert run_to_the_end(time_out, timeout=10).state is JobState.DEAD_LETTERED
    assert sent == [1]


def test_handler_that_catches_the_error_succeeds():
    assert run_to_the_end(send_ignoring_the_error).state is JobState.SUCCEEDED


def give_up(context):
    send_ignoring_the_error(context)
    raise GiveUp("no receipt")


def test_handler_that_gives_up_keeps_its_own_error():
    assert run_to_the_end(give_up).cause == "GiveUp: no receipt"


def fail_at_first_attempt(context):
    if context.attempt == 1:
        raise Retry(1)


def store_another_result(context):
    send_ignoring_the_error(context)
    send(context, "a receipt")
    fail_at_first_attempt(context)


def test_job_is_retried_if_the_block_has_stored_another_result():
    assert run_to_the_end(store_another_result).state is JobState.SUCCEEDED


def fail_in_next_step(context):
    context.step("send", send_ignoring_the_error, context)
    context.step("book", fail_at_first_attempt, context)


def test_job_is_retried_if_the_blocks_step_is_recorded():
    assert run_to_the_end(fail_in_next_step, steps=["send", "book"]).state is JobState.SUCCEEDED
    assert sent == [1]


def snooze_at_first_attempt(context):
    send_ignoring_the_error(context)
    if context.attempt == 1:
        raise Snooze(1)


def test_handler_may_snooze_after_the_error():
    assert run_to_the_end(snooze_at_first_attempt).state is JobState.SUCCEEDED
