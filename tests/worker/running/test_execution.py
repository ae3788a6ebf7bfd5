"""One attempt: what a handler does becomes an outcome, whatever it does. No database is needed."""

from __future__ import annotations

import asyncio
import signal
import sys

import pytest

from django_backwave import GiveUp, Retry, Snooze, Stopped
from django_backwave.client import registry
from django_backwave.client.context import JobContext
from django_backwave.client.jobs import BackWaveTask
from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core.outcome import (
    TIMED_OUT_CLASS,
    Cancelled,
    Failed,
    Released,
    Snoozed,
    Succeeded,
    TimedOut,
    Unroutable,
)
from django_backwave.core.protocol import StopReason
from django_backwave.worker.running.errors import MAX_MESSAGE_LENGTH, MAX_TRACEBACK_LENGTH
from django_backwave.worker.running.execution import Execution
from django_backwave.worker.running.state import ResolvedHandler, SharedAttemptSettings
from tests.core.driver_harness import make_claimed

NAME = "shop.send_receipt"


@pytest.fixture
def run_attempt(monkeypatch):
    """Return a function that runs an attempt of a handler, and returns its report."""

    def run(
        handler, *, told=(), lease=60.0, payload='{"args":[],"kwargs":{}}', timeout_seconds=None, **options
    ):
        task = BackWaveTask.unchecked(func=handler, job_name=NAME, **options)
        monkeypatch.setattr(registry, "resolve", {NAME: task}.get)
        switch = StopSwitch(lease_ends=lease, clock=lambda: 0.0)
        for reason in told:
            switch.request_stop(reason)
        name = options.get("job_name", NAME)
        job = make_claimed(name=name, payload=payload, timeout_seconds=timeout_seconds)
        return Execution(
            job,
            ResolvedHandler.for_name(job.name),
            SharedAttemptSettings("host:1:a", "default"),
            switch,
            claimed_at=0.0,
        ).run()

    return run


@pytest.mark.parametrize(
    ("error", "final", "delay"),
    [
        (GiveUp("no"), True, None),
        (Retry(after=9.0), False, 9.0),
        (OSError("x"), False, None),
        (ValueError(), True, None),
    ],
)
def test_exception_group_is_retried_according_to_the_exception_inside(run_attempt, error, final, delay):
    """It always makes a group of what its tasks raise."""
    report = run_attempt(handler_that_raises(ExceptionGroup("tasks", [error])), retry_on=(OSError,))

    assert (report.outcome.final, report.outcome.delay) == (final, delay)
    assert "ExceptionGroup" in report.outcome.error.class_path


def test_snooze_inside_an_exception_group_snoozes_the_job(run_attempt):
    assert run_attempt(handler_that_raises(ExceptionGroup("tasks", [Snooze(9.0)]))).outcome == Snoozed(9.0)


def test_exception_group_with_a_non_retryable_member_is_not_retried(run_attempt):
    report = run_attempt(
        handler_that_raises(ExceptionGroup("tasks", [OSError(), ValueError()])), retry_on=(OSError,)
    )

    assert report.outcome.final


def test_stop_request_racing_an_async_handlers_start_still_cancels_it():
    """The loop's thread says how to cancel it, and then looks for a reason; another one gives the reason."""
    cancelled = []

    class Placed(StopSwitch):
        def request_stop(self, reason):
            attempt.interrupt = lambda: cancelled.append(reason)
            return super().request_stop(reason)

    switch = Placed(lease_ends=60.0, clock=lambda: 0.0)
    attempt = Execution(
        make_claimed(),
        ResolvedHandler(None),
        SharedAttemptSettings("host:1:a", "default"),
        switch,
        claimed_at=0.0,
    )
    attempt.request_stop(StopReason.CANCEL)

    assert cancelled == [StopReason.CANCEL]


def handler_that_raises(error):
    def handler():
        raise error

    return handler


def error_of(report):
    """Return the error of a report that tells of a failure."""
    assert isinstance(report.outcome, Failed)
    return report.outcome.error


def test_a_return_value_is_the_output(run_attempt):
    report = run_attempt(lambda a, b: {"sum": a + b, "pair": (a, b)}, payload='{"args":[1],"kwargs":{"b":2}}')

    assert report.outcome == Succeeded('{"sum":3,"pair":[1,2]}')
    assert report.started_after is not None
    assert not report.sent_before


def test_a_handler_that_takes_the_context_gets_it_first(run_attempt):
    def handler(context, number):
        assert isinstance(context, JobContext)
        return [str(context.job_id), context.attempt, number]

    report = run_attempt(handler, takes_context=True, payload='{"args":[7],"kwargs":{}}')
    assert report.outcome == Succeeded('["00000000-0000-0000-0000-000000000001",1,7]')


def test_an_exception_is_a_failure_with_its_traceback(run_attempt):
    error = error_of(run_attempt(handler_that_raises(ValueError("no stock"))))

    assert (error.class_path, error.message) == ("builtins.ValueError", "no stock")
    assert error.traceback.startswith("Traceback (most recent call last):")
    assert error.traceback.endswith("ValueError: no stock\n")
    assert __file__ in error.traceback


@pytest.mark.parametrize(
    "error",
    [SystemExit(3), KeyboardInterrupt(), GeneratorExit(), asyncio.CancelledError(), BaseException("odd")],
    ids=repr,
)
def test_base_exceptions_are_caught_and_reported_as_failures(run_attempt, error):
    assert error_of(run_attempt(handler_that_raises(error))).class_path.endswith(type(error).__name__)


@pytest.mark.parametrize("code", [None, 0, False])
def test_sys_exit_0_counts_as_returning_none(run_attempt, code):
    assert run_attempt(handler_that_raises(SystemExit(code))).outcome == run_attempt(lambda: None).outcome


@pytest.mark.parametrize("code", [1, "0", "", 0.0])
def test_sys_exit_with_a_nonzero_or_non_integer_code_is_a_failure(run_attempt, code):
    assert error_of(run_attempt(handler_that_raises(SystemExit(code)))).class_path == "builtins.SystemExit"


@pytest.mark.parametrize("reason", [StopReason.SHUTDOWN, StopReason.TIMEOUT, StopReason.CANCEL])
def test_an_exit_after_a_request_to_stop_is_no_success(run_attempt, reason):
    def handler(context):
        context._switch.request_stop(reason)
        sys.exit(0)

    assert error_of(run_attempt(handler, takes_context=True)).class_path == "builtins.SystemExit"


@pytest.mark.parametrize(
    "on_signal", [lambda number, frame: sys.exit(0), lambda *_: sys.exit(0)], ids=["named", "starred"]
)
def test_an_exit_from_a_signal_handler_is_no_success(run_attempt, on_signal):
    before = signal.signal(signal.SIGTERM, on_signal)
    try:
        report = run_attempt(lambda: signal.raise_signal(signal.SIGTERM))
    finally:
        signal.signal(signal.SIGTERM, before)

    assert error_of(report).class_path == "builtins.SystemExit"


def test_snooze_is_no_failure(run_attempt):
    assert run_attempt(handler_that_raises(Snooze(90))).outcome == Snoozed(90.0)


@pytest.mark.parametrize("options", [{}, {"retry_on": (OSError,)}, {"give_up_on": (Exception,)}])
def test_retry_is_a_failure_with_a_delay_of_its_own(run_attempt, options):
    outcome = run_attempt(handler_that_raises(Retry(after=90, reason="no answer")), **options).outcome

    assert (outcome.delay, outcome.final) == (90.0, False)
    assert outcome.error.class_path == "django_backwave.exceptions.Retry"
    assert outcome.error.message == "no answer"


def test_other_failures_have_no_delay_of_their_own(run_attempt):
    assert run_attempt(handler_that_raises(OSError())).outcome.delay is None


def test_give_up_is_a_final_failure(run_attempt):
    outcome = run_attempt(handler_that_raises(GiveUp("no such order"))).outcome

    assert outcome.final
    assert outcome.error.message == "no such order"


@pytest.mark.parametrize(
    ("error", "options", "final"),
    [
        (OSError(), {}, False),
        (OSError(), {"retry_on": (OSError,)}, False),
        (TimeoutError(), {"retry_on": (OSError,)}, False),
        (ValueError(), {"retry_on": (OSError,)}, True),
        (OSError(), {"give_up_on": (OSError,)}, True),
        (TimeoutError(), {"give_up_on": (TimeoutError,), "retry_on": (OSError,)}, True),
        (SystemExit(1), {}, False),
    ],
)
def test_retry_on_and_give_up_on_decide_whether_a_failure_is_final(run_attempt, error, options, final):
    assert run_attempt(handler_that_raises(error), **options).outcome.final is final


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (object, "Unsupported type"),
        (lambda: {(1, 2): 3}, "Dict key that is not a string"),
        (lambda: float("nan"), "Number that is not valid JSON"),
        (lambda: "x" * 2**20, "more than 1,048,576"),
    ],
)
def test_an_output_that_cannot_be_stored_is_a_failure_that_says_so(run_attempt, value, message):
    error = error_of(run_attempt(lambda: value()))

    assert message in error.message
    assert "the output" in error.message.lower()


def test_exception_whose_str_raises_gets_a_placeholder_message(run_attempt):
    class MuteError(Exception):
        def __str__(self):
            raise RuntimeError("no words")

    error = error_of(run_attempt(handler_that_raises(MuteError())))
    assert error.message == "<its __str__ raised RuntimeError>"
    assert error.class_path.endswith("MuteError")
    assert error.traceback


def test_exception_whose_str_raises_system_exit_gets_a_placeholder_message(run_attempt):
    class RudeError(Exception):
        def __str__(self):
            raise SystemExit

    assert (
        error_of(run_attempt(handler_that_raises(RudeError()))).message == "<its __str__ raised SystemExit>"
    )


def test_nul_and_lone_surrogates_in_error_text_are_replaced(run_attempt):
    error = error_of(run_attempt(handler_that_raises(ValueError("a\0b\ud800c 💥"))))

    assert error.message == "a�b?c 💥"
    assert "a�b?c 💥" in error.traceback


def test_long_messages_are_cut_and_leave_the_frames_in_the_traceback(run_attempt):
    def parse_reply():
        raise ValueError("ö" * 40_000)

    def import_orders():
        try:
            parse_reply()
        except ValueError as error:
            raise LookupError("ä" * 50_000 + "end") from error

    error = error_of(run_attempt(import_orders))

    assert error.message == "ä" * MAX_MESSAGE_LENGTH
    assert len(error.traceback) <= MAX_TRACEBACK_LENGTH
    assert error.traceback.endswith("end\n")
    for text in ("in parse_reply", "ValueError: ööö", "direct cause", "in import_orders", "LookupError: äää"):
        assert text in error.traceback


def test_message_that_quotes_many_frames_leaves_the_handlers_frame_and_its_own_end(run_attempt):
    quoted = '  File "remote.py", line 1, in call\n' * 2000

    error = error_of(run_attempt(handler_that_raises(ValueError(f"remote:\n{quoted}end"))))

    assert len(error.traceback) <= MAX_TRACEBACK_LENGTH
    assert "in handler" in error.traceback
    assert error.traceback.endswith("end\n")


def test_retry_with_an_exception_as_its_reason_stores_that_exceptions_message(run_attempt):
    report = run_attempt(handler_that_raises(Retry(60, OSError("the bank is away"))))

    assert (report.outcome.delay, error_of(report).message) == (60, "the bank is away")


# Stops.

STOPPED = Stopped(StopReason.SHUTDOWN)
STOPS = {
    "alone": STOPPED,
    "cancelled": asyncio.CancelledError(),
    "group": BaseExceptionGroup("", [STOPPED, asyncio.CancelledError()]),
    "groups": BaseExceptionGroup("", [BaseExceptionGroup("", [STOPPED]), STOPPED]),
}


@pytest.mark.parametrize("error", STOPS.values(), ids=STOPS)
@pytest.mark.parametrize(
    ("told", "outcome"),
    [
        ([StopReason.CANCEL], Cancelled()),
        ([StopReason.SHUTDOWN], Released()),
        ([StopReason.LEASE_LOST], Released()),
        ([StopReason.SHUTDOWN, StopReason.CANCEL], Cancelled()),
        ([StopReason.TIMEOUT, StopReason.CANCEL], Cancelled()),
        ([StopReason.TIMEOUT, StopReason.LEASE_LOST], Released()),
    ],
)
def test_handler_obeying_a_stop_request_is_cancelled_or_released(
    run_attempt, monkeypatch, error, told, outcome
):
    """G8, G11."""

    def handler(context):
        for reason in told:
            context._switch.request_stop(reason)
        raise error

    report = run_attempt(handler, takes_context=True)
    assert report.outcome == outcome
    assert report.started_after is not None


@pytest.mark.parametrize("error", STOPS.values(), ids=STOPS)
@pytest.mark.parametrize("told", [[StopReason.TIMEOUT], [StopReason.SHUTDOWN, StopReason.TIMEOUT]])
def test_handler_stopping_at_its_timeout_is_timed_out_even_during_shutdown(run_attempt, error, told):
    """Also during a shutdown: it had its time."""

    def handler(context):
        for reason in told:
            context._switch.request_stop(reason)
        raise error

    outcome = run_attempt(handler, takes_context=True, timeout_seconds=1.5).outcome
    assert isinstance(outcome, TimedOut)
    assert outcome.error.class_path == TIMED_OUT_CLASS
    assert outcome.error.message == "it ran for longer than its time-out of 1.5 s"
    assert "in handler" in outcome.error.traceback


@pytest.mark.parametrize(
    "error",
    [BaseExceptionGroup("", [STOPPED, ValueError()]), ExceptionGroup("", [ValueError()]), ValueError()],
    ids=["mixed group", "group", "alone"],
)
def test_unrelated_exception_after_a_stop_request_is_a_failure(run_attempt, error):
    def handler(context):
        context._switch.request_stop(StopReason.SHUTDOWN)
        raise error

    error_of(run_attempt(handler, takes_context=True))


def test_raising_stopped_without_a_stop_request_is_a_failure(run_attempt):
    error_of(run_attempt(handler_that_raises(STOPPED)))


def test_handler_returning_after_a_cancel_request_succeeds(run_attempt):
    """G8."""

    def handler(context):
        context._switch.request_stop(StopReason.CANCEL)
        return "done"

    assert run_attempt(handler, takes_context=True).outcome == Succeeded('"done"')


@pytest.mark.parametrize(
    ("told", "lease", "outcome"),
    [
        ([StopReason.CANCEL], 60.0, Cancelled()),
        ([StopReason.SHUTDOWN], 60.0, Released()),
        ([], 0.0, Released()),
    ],
    ids=["cancel", "shutdown", "lease over"],
)
def test_handler_does_not_start_after_a_stop_request_or_lease_expiry(run_attempt, told, lease, outcome):
    """G8, G10."""
    report = run_attempt(handler_that_raises(AssertionError("it has started")), told=told, lease=lease)

    assert report.outcome == outcome
    assert report.started_after is None


# Routes.


def test_unknown_job_name_is_unroutable(run_attempt, monkeypatch):
    """In a rolling deploy an old worker meets new names."""
    monkeypatch.setattr(registry, "resolve", {}.get)
    job = make_claimed(name="shop.gone")
    switch = StopSwitch(lease_ends=60.0, clock=lambda: 0.0)
    report = Execution(
        job,
        ResolvedHandler.for_name(job.name),
        SharedAttemptSettings("host:1:a", "default"),
        switch,
        claimed_at=0.0,
    ).run()

    assert report.outcome == Unroutable("no handler here is named 'shop.gone'")
    assert report.started_after is None


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        ('{"args":[1],"kwargs":{}}', "the arguments do not fit"),
        ('{"args":[],"kwargs":{"c":1}}', "the arguments do not fit"),
        ('{"args":[1,2],"kwargs":{"b":1}}', "the arguments do not fit"),
        ("{", "the payload is not of the form this version reads"),
        ("[]", "the payload is not of the form this version reads"),
        ("null", "the payload is not of the form this version reads"),
        ('{"args":{},"kwargs":{}}', "the payload is not of the form this version reads"),
        ('{"args":[],"kwargs":[]}', "the payload is not of the form this version reads"),
        ('{"args":[]}', "the payload is not of the form this version reads"),
        ("[" * 100_000, "the payload is not of the form this version reads"),
    ],
)
def test_mismatched_arguments_or_malformed_payload_are_unroutable(run_attempt, payload, reason):
    """An older or a newer version may have enqueued them."""

    def handler(a, b):
        raise AssertionError("it has started")

    outcome = run_attempt(handler, payload=payload).outcome
    assert isinstance(outcome, Unroutable)
    assert outcome.reason.startswith(reason)
