"""What a handler with steps sees, and how its attempts end."""

import asyncio
import inspect
import logging
import threading
from contextlib import contextmanager, suppress
from datetime import date, timedelta
from decimal import Decimal

import pytest
from django.db import InternalError, OperationalError, connection, transaction
from django.utils import timezone

from django_backwave import GiveUp, Retry, Snooze, StepFailed, StepTimeout, job, send_event
from django_backwave.core import steps as bounds
from django_backwave.exceptions import InvalidJob, InvalidStep
from django_backwave.models import Attempt, Job
from django_backwave.store.running import marks
from django_backwave.testing import run_jobs
from tests.features.steps.support import DAY, create_entry, entry_keys, flow
from tests.support.factories import NOW

HOUR = timedelta(hours=1)


def test_a_result_is_read_back_from_json_the_first_time_too(workflow):
    seen = []

    def code(context):
        seen.append(context.step("charge", workflow.does("charge", (date(2026, 1, 2), Decimal("9.90")))))
        context.sleep("pause", DAY)
        return context.step("ship", lambda first, *, name: [first, name], 1, name="b")

    workflow.start(code, until=DAY)

    assert (workflow.end, workflow.calls) == (("succeeded", [1, "b"]), {"charge": 1})
    assert len(seen) > 1
    assert all(each == [date(2026, 1, 2), Decimal("9.90")] for each in seen)


def test_step_error_is_retried_and_reaches_the_handler_only_as_a_final_step_failed(workflow):
    def code(context):
        context.step("charge", workflow.does("charge"))
        try:
            context.step("ship", workflow.does("ship", OSError("no van\nat all")))
        except StepFailed as failed:
            context.step("refund", workflow.does("refund"))
            return [failed.step, failed.error, repr(failed.__cause__), repr(failed.__context__)]
        except Exception:
            pytest.fail("The handler has seen the step's own exception.")

    workflow.start(code, until=HOUR)

    assert workflow.end == ("succeeded", ["ship", "OSError: no van", "None", "None"])
    assert workflow.calls == {"charge": 1, "ship": 3, "refund": 1}
    assert "In the step 'ship'." in Attempt.objects.filter(outcome="failed").first().traceback


@pytest.mark.parametrize(
    ("error", "options"),
    [
        (GiveUp("no"), {}),
        (KeyError("no"), {"give_up_on": (KeyError,)}),
        (KeyError("no"), {"retry_on": (OSError,)}),
        (OperationalError("no"), {"give_up_on": (OperationalError,)}),
        (KeyError("no"), {"backoff": lambda *_: None}),
    ],
)
def test_non_retryable_step_error_raises_step_failed_immediately(workflow, error, options):
    def code(context):
        try:
            context.step("ship", workflow.does("ship", error))
        except StepFailed:
            return context.step("refund", workflow.does("refund", "back"))

    workflow.deploy(**options)
    workflow.start(code)

    assert (workflow.end, workflow.calls) == (("succeeded", "back"), {"ship": 1, "refund": 1})


def test_a_failure_that_is_not_caught_is_recorded_under_its_own_class(workflow, caplog):
    with caplog.at_level(logging.WARNING):
        runs = workflow.start(
            lambda context: context.step("ship", workflow.does("ship", OSError("no"))), until=HOUR
        )

    assert (workflow.end, workflow.row.failures) == (("dead-lettered", "OSError: no"), 3)
    assert type(runs[-1].error) is OSError
    assert "step=ship failures=3/3 next=dead-lettered" in caplog.text


def test_caught_step_failure_is_logged_as_an_error_and_raised_by_run_jobs(plain_workflow, caplog):
    def code(context):
        with suppress(StepFailed):
            context.step("ship", plain_workflow.does("ship", AttributeError("a typo")))

    plain_workflow.deploy(code, retry_on=(OSError,))
    plain_workflow.result = flow.enqueue()

    with pytest.raises(AttributeError, match="a typo"):
        run_jobs()

    [line] = [each for each in caplog.records if "action=step_failed" in each.message]
    assert (plain_workflow.end[0], line.levelname, line.exc_info[0]) == ("succeeded", "ERROR", AttributeError)


@pytest.mark.parametrize("atomic", [False, True])
def test_an_outage_in_a_step_is_retried_whatever_retry_on_says(workflow, atomic):
    def ship():
        workflow.calls["ship"] += 1
        if workflow.calls["ship"] == 1:
            raise OperationalError("the server is gone")
        return "shipped"

    workflow.deploy(retry_on=(OSError,))
    workflow.start(lambda context: context.step("ship", ship, atomic=atomic), until=HOUR)

    assert (workflow.end, workflow.calls) == (("succeeded", "shipped"), {"ship": 2})


def test_a_caught_failure_is_reported_once_and_before_the_next_step_can_crash(plain_workflow, caplog):
    def code(context):
        try:
            context.step("ship", plain_workflow.does("ship", KeyError()))
        except StepFailed:
            return context.step("refund", lambda: caplog.text.count("action=step_failed"))

    plain_workflow.deploy(retry_on=(OSError,))
    plain_workflow.start(code)

    assert (plain_workflow.end, caplog.text.count("action=step_failed")) == (("succeeded", 1), 1)


def test_step_error_after_a_timeout_is_retried_instead_of_raising_step_failed(workflow, clock):
    def ship(context):
        workflow.calls["ship"] += 1
        if workflow.calls["ship"] == 1:
            clock.advance(seconds=20)
            try:
                context.raise_if_stopped()
            finally:
                raise KeyError("while cleaning up")
        return "shipped"

    def code(context):
        try:
            return context.step("ship", ship, context)
        except StepFailed:
            return context.step("refund", workflow.does("refund"))

    workflow.deploy(retry_on=(OSError,), timeout=10)
    runs = workflow.start(code, until=HOUR)

    assert (runs[0].outcome, workflow.end, workflow.calls) == (
        "timed_out",
        ("succeeded", "shipped"),
        {"ship": 2},
    )


@pytest.mark.parametrize(
    "_", ["in a test's transaction", pytest.param("real", marks=pytest.mark.django_db(transaction=True))]
)
def test_a_raw_transaction_that_a_step_leaves_open_is_refused(plain_workflow, _):
    def begin():
        with connection.cursor() as cursor:
            cursor.execute("BEGIN")
        create_entry("left open")

    def code(context):
        context.step("charge", plain_workflow.does("charge"))
        context.step("book", begin)
        context.step("ship", plain_workflow.does("ship"))

    plain_workflow.start(code)

    assert (plain_workflow.end[0], plain_workflow.calls, list(entry_keys())) == (
        "dead-lettered",
        {"charge": 1},
        [],
    )
    assert "'book' has left a transaction open" in plain_workflow.end[1]


def test_database_outage_in_context_once_is_retried_instead_of_failing_the_step(workflow, monkeypatch):
    begin = marks.mark_effect_begun

    def away_at_first(*args, **kwargs):
        workflow.calls["begin"] += 1
        if workflow.calls["begin"] <= 2:  # on the handler's connection, and on a second one
            raise OperationalError("the server is gone")
        return begin(*args, **kwargs)

    def ship(context):
        with context.once("ship") as once:
            return once.first

    monkeypatch.setattr(marks, "mark_effect_begun", away_at_first)
    workflow.deploy(retry_on=(OSError,))
    runs = workflow.start(lambda context: context.step("ship", ship, context), until=HOUR)

    assert (workflow.end, str(runs[0].error)) == (
        ("succeeded", True),
        "the step 'ship' could not be recorded: the server is gone",
    )


def test_failure_count_resets_after_each_completed_step(workflow):
    counted = []

    def code(context):
        def flaky(name):
            workflow.calls[name] += 1
            counted.append(context.failures)
            if workflow.calls[name] < 3:
                raise OSError

        for name in ("charge", "book", "ship"):
            context.step(name, flaky, name, atomic=name == "book")

    workflow.start(code, until=HOUR)

    assert (workflow.end[0], counted) == ("succeeded", [0, 1, 2] * 3)


def test_compensating_step_gets_the_full_max_attempts(workflow):
    def code(context):
        try:
            context.step("ship", workflow.does("ship", OSError()))
        except StepFailed:
            context.step("refund", workflow.does("refund", KeyError("x")))

    workflow.start(code, until=HOUR)

    assert (workflow.end, workflow.calls) == (("dead-lettered", "KeyError: 'x'"), {"ship": 3, "refund": 3})


def test_snooze_and_retry_raised_in_a_step_use_their_delays(workflow, clock):
    raised = [Snooze(60)] * 5 + [Retry(600)]

    def poll():
        if raised:
            raise raised.pop(0)
        return (clock.now - NOW).total_seconds()

    workflow.start(lambda context: context.step("charge", poll), until=HOUR)

    assert workflow.end == ("succeeded", 900)


def test_an_atomic_step_that_fails_leaves_no_row(workflow):
    def fails():
        create_entry("lost")
        raise GiveUp

    def code(context):
        context.step("book", create_entry, atomic=True)
        with suppress(StepFailed):
            context.step("ship", fails, atomic=True)
        with context.atomic() as done:
            done.output = create_entry("last")

    workflow.start(code)

    assert (workflow.end, entry_keys()) == (("succeeded", "last"), ["booked", "last"])


def test_an_error_after_the_commit_of_an_atomic_step_does_not_repeat_it(workflow, caplog):
    def books():
        transaction.on_commit(workflow.does("callback", OSError()))
        return create_entry()

    workflow.start(lambda context: context.step("book", books, atomic=True))

    assert (workflow.end, workflow.calls) == (("succeeded", "booked"), {"callback": 1})
    assert "step=book note=error_after_commit" in caplog.text


@pytest.mark.parametrize("how", ["except", "finally"])
def test_no_step_starts_while_another_error_is_handled(workflow, how):
    def code(context):
        try:
            if workflow.calls["look"] == 0:
                workflow.does("look", OSError("passing"))()
        except OSError:
            if how == "except":
                context.step("refund", workflow.does("refund"))
            raise
        finally:
            context.step("mail", workflow.does("mail"))

    runs = workflow.start(code)

    assert (workflow.calls, workflow.end) == ({"look": 1}, ("ready", "OSError: passing"))
    assert "No step starts while this error is handled" in runs[0].error.__notes__[0]


def test_a_step_may_start_while_a_group_of_step_failures_is_handled(workflow):
    def code(context):
        try:
            context.receive("approved", timeout=0)
        except* StepTimeout:
            context.step("refund", workflow.does("refund"))

    try:
        raise KeyError("of the test")
    except KeyError:
        workflow.start(code)

    assert (workflow.end[0], workflow.calls) == ("succeeded", {"refund": 1})


def test_handler_that_catches_suspended_is_still_snoozed_and_runs_no_more_steps(workflow, caplog):
    def code(context):
        with suppress(BaseException):
            context.sleep("pause", DAY)
        with suppress(BaseException):
            context.step("ship", workflow.does("ship"))
        with suppress(BaseException), context.atomic():
            create_entry()
        if workflow.calls["ship"] == 0 and context.attempt == 1:
            raise KeyError("hidden")
        return "too early"

    [run] = workflow.start(code)

    assert (run.outcome, workflow.calls, entry_keys(), workflow.row.due_at) == ("snoozed", {}, [], NOW + DAY)
    assert "action=after_suspension" in caplog.text


def test_hooks_see_a_snooze_at_a_wait_and_a_steps_own_error(plain_workflow, settings):
    settings.BACKWAVE = {"AROUND": [f"{__name__}.watching"]}
    SEEN.clear()

    def code(context):
        context.sleep("pause", 1)
        context.step("ship", plain_workflow.does("ship", GiveUp()))

    plain_workflow.start(code, until=HOUR)

    assert [Snooze, GiveUp] == SEEN


SEEN = []


@contextmanager
def watching(context):
    try:
        yield
    except BaseException as error:
        SEEN.append(type(error))
        raise


def test_idempotency_key_and_once_are_scoped_to_each_step(workflow):
    keys, firsts = [], []

    def code(context):
        def effect():
            keys.append(context.idempotency_key())
            with context.once("x" * 100) as once:
                firsts.append(once.first)
            if len(keys) == 1:
                raise OSError

        for number in range(2):
            context.step(f"mail:{number}", effect)

    workflow.start(code, until=HOUR)

    assert (keys[0] == keys[1] != keys[2], firsts) == (True, [True, False, True])
    assert all(len(key) <= 64 for key in keys)


def test_a_result_that_json_refuses_dead_letters_and_the_step_repeats_after_a_requeue(workflow):
    values = [object(), "fine"]

    def code(context):
        with suppress(Exception):
            return context.step("charge", lambda: values.pop(0))

    workflow.start(code)
    assert workflow.end[0] == "dead-lettered"
    assert "InvalidOutput: Unsupported type object" in workflow.end[1]
    workflow.result.requeue()
    workflow.run()

    assert workflow.end == ("succeeded", "fine")


@pytest.mark.parametrize(
    ("length", "seconds"),
    [(90, 90), (0.2, 1), (0, 0), (-5, 0), (HOUR, 3600), (NOW + HOUR, 3600), (NOW - HOUR, 0)],
)
def test_a_sleep_takes_seconds_a_timedelta_or_an_instant(workflow, clock, length, seconds):
    def code(context):
        context.sleep("pause", length)
        return (clock.now - NOW).total_seconds()

    workflow.start(code, until=DAY)

    assert (workflow.end, workflow.row.failures) == (("succeeded", seconds), 0)


def test_waits_work_without_time_zones(workflow, settings):
    settings.USE_TZ, settings.TIME_ZONE = False, "America/New_York"

    def code(context):
        context.sleep("pause", HOUR)
        with suppress(StepTimeout):
            context.receive("approved", timeout=HOUR)

    workflow.start(code, until=2 * HOUR - timedelta(seconds=1))
    assert workflow.marks() == [("/pause", "done"), ("/approved", "open")]
    workflow.run(timedelta(seconds=1))

    assert workflow.end[0] == "succeeded"


def test_async_handler_supports_astep_asleep_and_areceive(workflow):
    async def charge(key):
        await asyncio.sleep(0)
        workflow.calls["charge"] += 1
        if workflow.calls["charge"] == 1:
            raise OSError
        return len(key)

    async def code(context):
        size = await context.astep("charge", lambda: charge(context.idempotency_key()))
        await context.astep("book", create_entry, atomic=True)
        await context.asleep("pause", HOUR)
        by = await context.areceive("approved", timeout=DAY)
        try:
            await context.areceive("approved:2", timeout=HOUR)
        except StepTimeout:
            await context.astep("refund", workflow.does("refund"))
        return [size, by]

    workflow.start(code, until=2 * HOUR)
    send_event(workflow.result, "approved", "ana")
    workflow.run(DAY)

    assert (workflow.end, entry_keys()) == (("succeeded", [64, "ana"]), ["booked"])
    assert workflow.calls == {"charge": 2, "refund": 1}


def test_a_coroutine_starts_no_step_while_another_error_is_handled(workflow):
    async def code(context):
        try:
            raise OSError("passing")
        except OSError:
            await context.astep("refund", workflow.does("refund"))

    workflow.start(code)

    assert (workflow.calls, workflow.end) == ({}, ("ready", "OSError: passing"))


def in_transaction(context):
    with transaction.atomic():
        context.step("book", create_entry)


def twice(context):
    context.step("mail", int)
    context.step("mail", int)


def leaves_a_transaction(context):
    context.step("book", lambda: transaction.set_autocommit(False))


def completes_in_a_step(context):
    context.step("book", lambda: context.atomic().__enter__())


async def sync_in_coroutine(context):
    context.step("book", int)


async def atomic_coroutine(context):
    await context.astep("book", asyncio.sleep, 0, atomic=True)


async def called_coroutine(context):
    await context.astep("book", asyncio.sleep(0))


async def forgets_await(context):
    context.areceive("approved", timeout=DAY).close()  # closed, or Python would warn too
    await context.astep("book", create_entry)


def returns_without_await(context):
    context.astep("book", create_entry).close()


async def in_the_background(context):
    await asyncio.wait([asyncio.create_task(context.astep("book", create_entry))])


async def side_by_side(context):
    await asyncio.gather(*(context.astep(f"mail:{n}", asyncio.sleep, 0.2) for n in range(2)))


@pytest.mark.parametrize(
    ("code", "told"),
    [
        (lambda context: context.step("shipp", int), "add 'shipp' to @job(steps=…)"),
        (twice, "In a loop, add a primary key: 'mail:7'"),
        (lambda context: context.step("mail:a/b", int), "must have no slash"),
        (lambda context: context.step("mail:" + "x" * 95, int), "must have 1 to 99 characters, got 100"),
        (lambda context: context.step(7, int), "must be a string, got 7"),
        (lambda context: context.step("mail", None), "takes a function and its arguments, got None"),
        (lambda context: context.step("mail", context.sleep, "pause", 1), "the step 'mail' is still running"),
        (lambda context: context.idempotency_key(), "belong inside a step's function"),
        (lambda context: context.once("x"), "once() belong inside"),
        (lambda context: context.sleep("pause", "60"), "a timedelta or a datetime, got '60'"),
        (lambda context: context.sleep("pause", date(2030, 1, 1)), "a timedelta or a datetime, got"),
        (lambda context: context.sleep("pause", NOW.replace(tzinfo=None)), "must be an aware datetime"),
        (lambda context: context.sleep("pause", 1.8e9), "less than 1,000,000,000 seconds"),
        (lambda context: context.receive("approved", timeout=None), "got None. For example: timedelta"),
        (in_transaction, "no open transaction"),
        (leaves_a_transaction, "has left a transaction open"),
        (completes_in_a_step, "would complete the job inside the step 'book'"),
        (sync_in_coroutine, "write `await context.astep(…)`"),
        (atomic_coroutine, "Give it a plain function"),
        (called_coroutine, "takes a function and its arguments"),
        (forgets_await, "the step 'approved' was not awaited"),
        (returns_without_await, "has returned, but the step 'book' was not awaited"),
        (side_by_side, "Steps run one after the other"),
        (in_the_background, "the step 'book' in another task"),
        (lambda context: asyncio.run(context.astep("book", create_entry)), "in another task or event loop"),
    ],
)
def test_step_misuse_dead_letters_the_job_with_an_invalid_step_error(workflow, code, told):
    def swallowing(context):
        with suppress(Exception):
            code(context)

    runs = workflow.start(code if inspect.iscoroutinefunction(code) else swallowing)

    assert (workflow.end[0], type(runs[-1].error), entry_keys()) == ("dead-lettered", InvalidStep, [])
    assert told in str(runs[-1].error)


@pytest.mark.parametrize("then", ["refunds", "returns", "raises"])
def test_cancelled_astep_still_finishes_and_no_compensating_step_runs(workflow, then):
    impatient = threading.Event()

    async def code(context):
        loop = asyncio.get_running_loop()

        def ship():
            loop.call_soon_threadsafe(limit.reschedule, loop.time())
            assert impatient.wait(20)
            workflow.calls["ship"] += 1

        try:
            async with asyncio.timeout(None) as limit:
                await context.astep("ship", ship)
        except TimeoutError:
            impatient.set()
            if then == "raises":
                raise
        if then == "refunds":
            await context.astep("refund", workflow.does("refund"))

    workflow.start(code, until=DAY)

    assert (workflow.calls, workflow.marks()) == ({"ship": 1}, [("/ship", "done")])
    if then == "raises":
        assert workflow.end == ("succeeded", None)
    else:
        assert workflow.end[0] == "dead-lettered"
        assert "the wait for the step 'ship' was cancelled" in Attempt.objects.get().message


def test_a_step_whose_function_needs_the_event_loop_is_refused(plain_workflow):
    async def code(context):
        with suppress(StepFailed):
            await context.astep("ship", lambda: asyncio.get_running_loop().create_future())

    plain_workflow.start(code, until=DAY)

    assert plain_workflow.end[0] == "dead-lettered"
    assert "without an event loop" in plain_workflow.end[1]


@pytest.mark.parametrize(
    ("error", "failures"),
    [(InternalError("received 2 results from command 'BEGIN'"), 0), (InternalError("something else"), 1)],
    ids=["by a pooler", "unknown"],
)
def test_error_on_begin_of_an_atomic_step_is_not_recorded_as_a_step_failure(
    plain_workflow, monkeypatch, error, failures
):
    def code(context):
        try:
            context.step("book", create_entry, atomic=True)
        except StepFailed:
            context.step("refund", plain_workflow.does("refund"))

    def cut_off(*_, **__):
        raise error

    plain_workflow.deploy(max_attempts=1)
    monkeypatch.setattr("django_backwave.store.settle.atomic.atomic_write", cut_off)
    plain_workflow.start(code, limit=1)

    assert (plain_workflow.calls, plain_workflow.marks(), plain_workflow.row.failures) == ({}, [], failures)


@pytest.mark.parametrize(
    ("bound", "value", "done"),
    [
        ("django_backwave.features.steps.step_dispatcher.MAX_STEPS", 5, 5),
        ("django_backwave.features.steps.step_dispatcher.MAX_RESULT_BYTES", 25, 3),
    ],
)
def test_exceeding_max_steps_or_max_result_bytes_dead_letters_the_job(
    workflow, monkeypatch, bound, value, done
):
    assert (bounds.MAX_STEPS, bounds.MAX_RESULT_BYTES) == (1000, 4 * 2**20)
    monkeypatch.setattr(bound, value)

    workflow.start(
        lambda context: [context.step(f"mail:{n}", workflow.does("mail", "x" * 8)) for n in range(9)]
    )

    assert (workflow.end[0], workflow.calls) == ("dead-lettered", {"mail": done})
    assert "Let an atomic step enqueue another job" in Attempt.objects.get(outcome="failed").message


@job(takes_context=True)
def without_steps(context):
    context.sleep("pause", 1)


@pytest.mark.django_db
def test_a_job_without_steps_is_told_to_declare_them():
    without_steps.enqueue()

    with pytest.raises(InvalidStep, match="has come to the step 'pause', but declares none"):
        run_jobs()

    assert Job.objects.get().job_state.label == "dead-lettered"


def handler(context):
    pass


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ({"steps": ["a"], "takes_context": False}, "needs takes_context=True"),
        ({"steps": ["a"], "atomic": True}, "can't have both steps and atomic=True"),
        ({"steps": "charge"}, "must be a list or tuple of step names, got 'charge'"),
        ({"steps": ["mail:1"]}, "neither a colon nor a slash, got 'mail:1'"),
        ({"steps": ["a/b"]}, "neither a colon nor a slash"),
        ({"steps": [""]}, "must have 1 to 99 characters"),
        ({"steps": [handler]}, "must be a string"),
    ],
)
def test_invalid_steps_option_raises_invalid_job(options, told):
    with pytest.raises(InvalidJob, match=told):
        job(**{"takes_context": True} | options)(handler)


@pytest.mark.django_db
def test_expires_on_a_job_with_steps_is_refused_before_any_query(django_assert_num_queries):
    with django_assert_num_queries(0), pytest.raises(InvalidJob, match="has steps, so it can't have expires"):
        flow.using(expires=timezone.now() + DAY).enqueue()


@pytest.mark.only_on("postgres")
def test_steps_leave_no_settings_on_the_tests_transaction(plain_workflow):
    plain_workflow.start(
        lambda context: [context.step("book", create_entry, atomic=True), context.step("mail", int)]
    )

    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT current_setting('idle_in_transaction_session_timeout'), current_setting('enable_seqscan')"
        )
        assert cursor.fetchone() == ("0", "on")
