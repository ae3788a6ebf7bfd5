"""One attempt: what a handler does becomes an outcome, whatever it does. No database is needed."""

from __future__ import annotations

import asyncio
import signal
import sys

import pytest

from django_backwave import GiveUp, Retry, Snooze, Stopped
from django_backwave.client import registry
from django_backwave.client.context import JobContext, StopSwitch
from django_backwave.client.jobs import BackWaveTask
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
def test_what_a_group_of_tasks_raises_counts_as_what_is_in_it(run_attempt, error, final, delay):
    """It always makes a group of what its tasks raise."""
    report = run_attempt(handler_that_raises(ExceptionGroup("tasks", [error])), retry_on=(OSError,))

    assert (report.outcome.final, report.outcome.delay) == (final, delay)
    assert "ExceptionGroup" in report.outcome.error.class_path


def test_a_snooze_in_a_group_is_one(run_attempt):
    assert run_attempt(handler_that_raises(ExceptionGroup("tasks", [Snooze(9.0)]))).outcome == Snoozed(9.0)


def test_a_group_with_one_that_is_final_is_final(run_attempt):
    report = run_attempt(
        handler_that_raises(ExceptionGroup("tasks", [OSError(), ValueError()])), retry_on=(OSError,)
    )

    assert report.outcome.final


def test_a_reason_that_comes_while_an_async_handler_is_being_placed_cancels_it():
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
def test_no_exception_gets_out_and_ends_the_thread(run_attempt, error):
    assert error_of(run_attempt(handler_that_raises(error))).class_path.endswith(type(error).__name__)


@pytest.mark.parametrize("code", [None, 0, False])
def test_exit_status_0_is_a_return(run_attempt, code):
    assert run_attempt(handler_that_raises(SystemExit(code))).outcome == run_attempt(lambda: None).outcome


@pytest.mark.parametrize("code", [1, "0", "", 0.0])
def test_what_python_would_not_exit_with_as_status_0_is_a_failure(run_attempt, code):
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
def test_only_some_exceptions_are_retried(run_attempt, error, options, final):
    assert run_attempt(handler_that_raises(error), **options).outcome.final is final


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (object, "Unsupported type"),
        (lambda: {(1, 2): 3}, "Dict key that is not a string"),
        (lambda: float("nan"), "Number that is not valid JSON"),
        (lambda: "a\0b", "NUL character"),
        (lambda: "\ud800", "Lone surrogate"),
        (lambda: "x" * 70_000, "more than 65,536"),
    ],
)
def test_an_output_that_cannot_be_stored_is_a_failure_that_says_so(run_attempt, value, message):
    error = error_of(run_attempt(lambda: value()))

    assert message in error.message
    assert "the output" in error.message.lower()


def test_an_exception_without_words_is_told_all_the_same(run_attempt):
    class MuteError(Exception):
        def __str__(self):
            raise RuntimeError("no words")

    error = error_of(run_attempt(handler_that_raises(MuteError())))
    assert error.message == "<its __str__ raised RuntimeError>"
    assert error.class_path.endswith("MuteError")
    assert error.traceback


def test_an_exception_whose_words_end_threads_ends_none(run_attempt):
    class RudeError(Exception):
        def __str__(self):
            raise SystemExit

    assert (
        error_of(run_attempt(handler_that_raises(RudeError()))).message == "<its __str__ raised SystemExit>"
    )


def test_what_no_database_stores_is_replaced(run_attempt):
    error = error_of(run_attempt(handler_that_raises(ValueError("a\0b\ud800c 💥"))))

    assert error.message == "a�b?c 💥"
    assert "a�b?c 💥" in error.traceback


def test_long_texts_are_cut_and_of_a_traceback_the_end_is_kept(run_attempt):
    error = error_of(run_attempt(handler_that_raises(ValueError("ä" * 50_000 + "end"))))

    assert error.message == "ä" * MAX_MESSAGE_LENGTH
    assert len(error.traceback) == MAX_TRACEBACK_LENGTH
    assert error.traceback.endswith("end\n")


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
def test_who_was_told_to_stop_and_stops_has_not_failed(run_attempt, monkeypatch, error, told, outcome):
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
def test_who_stops_at_the_time_out_has_timed_out(run_attempt, error, told):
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
def test_another_exception_is_a_failure_also_after_being_told(run_attempt, error):
    def handler(context):
        context._switch.request_stop(StopReason.SHUTDOWN)
        raise error

    error_of(run_attempt(handler, takes_context=True))


def test_who_stops_without_being_told_has_failed(run_attempt):
    error_of(run_attempt(handler_that_raises(STOPPED)))


def test_who_succeeds_after_being_told_has_succeeded(run_attempt):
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
def test_who_is_to_stop_before_the_start_never_starts(run_attempt, told, lease, outcome):
    """G8, G10."""
    report = run_attempt(handler_that_raises(AssertionError("it has started")), told=told, lease=lease)

    assert report.outcome == outcome
    assert report.started_after is None


# Routes.


def test_an_unknown_name_is_no_failure(run_attempt, monkeypatch):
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
def test_arguments_that_do_not_fit_are_no_failure(run_attempt, payload, reason):
    """An older or a newer version may have enqueued them."""

    def handler(a, b):
        raise AssertionError("it has started")

    outcome = run_attempt(handler, payload=payload).outcome
    assert isinstance(outcome, Unroutable)
    assert outcome.reason.startswith(reason)
