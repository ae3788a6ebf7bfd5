"""Handlers of messages as people write them: decorated, async inside, or raising what a job may raise."""

import asyncio
import gzip
import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from functools import partial, wraps
from io import StringIO
from unittest import mock

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.management import call_command
from django.db import close_old_connections, connections, transaction

from django_backwave import GiveUp, Retry, SlowDown, Snooze, job, operations
from django_backwave.amqp import Message, on_message, publish, publish_many
from django_backwave.contrib.prometheus import BackWaveCollector
from django_backwave.core.states import JobState
from django_backwave.exceptions import InvalidJob, InvalidOutput, NotAtomic
from django_backwave.models import Job, Received
from django_backwave.store.reads import tally
from django_backwave.testing import receive, run_jobs
from django_backwave.worker.running.guards import stray_loops
from tests.amqp.support import Delivery, make_delivery, recorded_payments, send_pending_messages
from tests.app.models import Entry
from tests.support.factories import NOW
from tests.worker.leaking_handlers import fail_in_a_loop, leave_a_loop

pytestmark = pytest.mark.django_db(transaction=True)


async def create_entry(message):
    await Entry.objects.acreate(key=message.id, value=1)


def generate(message):
    yield Entry.objects.create(key=message.id, value=1)


async def agenerate(message):
    yield


class Booking:
    async def __call__(self, message):
        pass


def passthrough_decorator(function):
    return wraps(function)(lambda message: function(message))


def result_dropping_decorator(function):
    @wraps(function)
    def wrapper(message):
        function(message)

    return wrapper


def running(function):
    return lambda message: async_to_sync(function)(message)


@pytest.mark.parametrize(
    "handler",
    [
        transaction.atomic(create_entry),
        passthrough_decorator(passthrough_decorator(partial(create_entry))),
        passthrough_decorator(generate),
        Booking(),
        result_dropping_decorator(create_entry),
        sync_to_async(repr),
    ],
    ids=["atomic", "layers", "generator", "object", "dropped result", "sync_to_async"],
)
def test_on_message_rejects_wrapped_async_and_generator_handlers(payments, handler):
    with pytest.raises(InvalidJob, match=r"would never run.*async_to_sync"):
        on_message("refunds")(handler)


@pytest.mark.parametrize(
    "decorator", [async_to_sync, running, lambda f: passthrough_decorator(async_to_sync(f))]
)
def test_async_to_sync_keeps_a_coroutine_in_the_transaction(payments, decorator):
    on_message("refunds")(decorator(create_entry))
    assert (receive("refunds", {}), recorded_payments()) == (True, [1])


@pytest.mark.parametrize(
    "lazy",
    [
        create_entry,
        generate,
        agenerate,
        lambda m: [1, create_entry(m)],
        lambda m: {"a": create_entry(m)},
        lambda m: map(print, [m]),
        partial(passthrough_decorator(create_entry)),
    ],
    ids=["coroutine", "generator", "async generator", "list", "dict", "map", "hidden by partial"],
)
def test_handler_that_returns_a_coroutine_or_iterator_raises_invalid_output(payments, lazy):
    payments.handle(lazy)
    with pytest.raises(InvalidOutput, match=r"which nobody runs.*async_to_sync"):
        receive("payments", {})

    payments.apply(make_delivery(1))
    [run] = run_jobs(raise_errors=False)
    assert (run.result.state, Received.objects.count()) == (JobState.DEAD_LETTERED, 0)


async def swallowing(message):
    try:
        await Entry.objects.aget_or_create(key=message.id, defaults={"value": 1})
    except NotAtomic:
        return


def wrap_in_asyncio_run(function):
    async def run(message):
        try:
            await function(message)
        finally:
            await sync_to_async(connections.close_all)()

    return lambda message: asyncio.run(run(message))


@pytest.mark.parametrize("coroutine", [create_entry, swallowing, lambda _: plain.aenqueue()])
def test_a_write_by_another_connection_is_refused(payments, coroutine):
    payments.handle(wrap_in_asyncio_run(coroutine))
    payments.apply(make_delivery(1))

    with pytest.raises(NotAtomic, match=r"by a second connection.*async_to_sync"):
        run_jobs()
    assert (recorded_payments(), Job.objects.count()) == ([], 1)


@job
def plain():
    pass


@job(takes_context=True)
def with_a_block(context):
    wrap_in_asyncio_run(create_entry)(Message(id="before"))
    with context.atomic():
        wrap_in_asyncio_run(lambda _: Entry.objects.acount())(None)
        wrap_in_asyncio_run(create_entry)(Message(id="inside"))


@job(atomic=True)
def writes_after_its_commit():
    transaction.on_commit(lambda: wrap_in_asyncio_run(create_entry)(Message(id="after")))


def test_second_connection_may_write_before_and_after_but_not_in_a_transaction():
    with_a_block.enqueue(), writes_after_its_commit.enqueue()
    block, _ = run_jobs(raise_errors=False)

    assert "by a second connection" in block.result.cause
    assert {entry.key for entry in Entry.objects.all()} == {"before", "after"}


@pytest.mark.parametrize("when", ["in the handler", "after the commit"])
@pytest.mark.usefixtures("with_and_without_batch")
def test_event_loop_leaked_by_a_handler_does_not_affect_other_messages(payments, monkeypatch, when):
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
    payments.then[1] = (
        fail_in_a_loop if when == "in the handler" else lambda: transaction.on_commit(leave_a_loop)
    )
    payments.fail(3)

    def consume():
        payments.apply(make_delivery(1), make_delivery(2)), payments.apply(make_delivery(3), make_delivery(4))
        connections.close_all()

    with ThreadPoolExecutor(1) as thread:
        thread.submit(consume).result()
    assert recorded_payments() == ([2, 4] if when == "in the handler" else [1, 2, 4])


def test_transaction_commits_if_the_handler_stops_a_previously_leaked_loop(monkeypatch):
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")

    def work():
        leave_a_loop()
        with transaction.atomic(), stray_loops.restoring_running_loop("a job"):
            Entry.objects.create(key="stopped", value=1)
            asyncio._set_running_loop(None)
        connections.close_all()
        return stray_loops.thread_needs_replacing()

    with ThreadPoolExecutor(1) as thread:
        assert (thread.submit(work).result(), recorded_payments()) == (True, [1])


def test_handler_that_fails_only_in_its_batch_logs_batch_retried(payments, caplog):
    payments.declare(batch=100)
    caplog.set_level(logging.INFO)
    payments.then[2] = mock.Mock(side_effect=[ValueError("once"), None])
    payments.apply(make_delivery(1), make_delivery(2))

    assert recorded_payments() == [1, 2]
    assert "action=batch_retried queue=payments messages=2 error=ValueError: once" in caplog.text


def test_write_while_an_event_loop_is_running_raises_not_atomic_with_a_hint(payments, monkeypatch):
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")

    def write():
        leave_a_loop()
        try:
            Entry.objects.create(key="beside")
        finally:
            connections.close_all()

    payments.then[1] = write
    with pytest.raises(NotAtomic, match="Write before or after that block"):
        receive("payments", {"number": 1})


@pytest.mark.usefixtures("with_and_without_batch")
def test_handler_that_closes_the_connection_fails_without_pausing_the_consumer(payments, caplog):
    payments.then[1] = lambda: (close_old_connections(), Entry.objects.count())
    payments.apply(make_delivery(1), make_delivery(2))

    assert (recorded_payments(), payments.pauses) == ([2], [])
    assert "NotAtomic: The handler closed the connection" in caplog.text
    with pytest.raises(NotAtomic, match=r"Remove close_old_connections\(\)"):
        run_jobs()


# What a handler raises on purpose.


@pytest.mark.parametrize(
    "word", [Snooze(600), Retry(after=600), SlowDown("600"), ExceptionGroup("", [Snooze(600)])]
)
@pytest.mark.parametrize("numbers", [[2], [1, 2, 3, 2]])
def test_snooze_or_retry_calls_the_handler_once_and_enqueues_a_delayed_job(payments, clock, word, numbers):
    payments.then[2] = mock.Mock(side_effect=word)
    payments.apply(*map(make_delivery, numbers))

    assert (payments.calls.count(2), len(payments.acked)) == (1, len(numbers))
    assert (Job.objects.get().due_at, list(run_jobs())) == (NOW + timedelta(seconds=600), [])


def test_giving_up_makes_one_call_and_a_dead_letter_that_can_be_requeued(payments):
    def no_such_account():
        raise GiveUp("account 7 is closed")

    payments.then[2] = no_such_account
    payments.apply(make_delivery(1), make_delivery(2))
    [run] = run_jobs(raise_errors=False)

    assert (payments.calls.count(2), run.result.state) == (1, JobState.DEAD_LETTERED)
    assert "account 7 is closed" in run.result.cause
    assert "in no_such_account" in run.result.errors[0].traceback

    payments.then.clear(), operations.requeue([run.result.id]), run_jobs()
    assert recorded_payments() == [1, 2]


def test_reason_for_giving_up_is_stored_in_a_form_that_fits_any_charset(payments):
    payments.then[1] = mock.Mock(side_effect=GiveUp("bad 🎉"))
    payments.apply(make_delivery(1))

    assert Job.objects.values_list(Job.as_stored("headers"), flat=True).get().isascii()
    [run] = run_jobs(raise_errors=False)
    assert run.result.cause == "GiveUp: bad 🎉"


def test_running_a_dead_letter_again_calls_the_handler(payments):
    payments.then[1] = mock.Mock(side_effect=[GiveUp(), None])
    payments.apply(make_delivery(1)), run_jobs(raise_errors=False)
    operations.run_again([Job.objects.get().pk]), run_jobs()

    assert recorded_payments() == [1]


# Copies.


def duplicate_message_log_lines(caplog):
    return [each.message.partition(":")[0] for each in caplog.records if "action=cop" in each.message]


@pytest.mark.parametrize("first", ["applied", "in the batch", "handed over", "handed over in the batch"])
@pytest.mark.parametrize("redelivered", [False, True])
@pytest.mark.usefixtures("with_and_without_batch")
def test_duplicates_are_logged_and_counted_as_same_or_different(payments, caplog, first, redelivered):
    caplog.set_level(logging.INFO)
    payments.fail(*[1] * first.startswith("handed over"))
    batch = [make_delivery(1, redelivered=redelivered, **body) for body in ({}, {}, {"refund": True})]
    for part in [batch] if first.endswith("batch") else [batch[:1], batch[1:]]:
        payments.apply(*part)

    assert duplicate_message_log_lines(caplog) == [
        f"action={action} queue=payments message=m1" for action in ("copy_left_out", "copy_differs")
    ]
    assert (tally.duplicate_message_counts(using="default"), len(payments.acked)) == (
        {"payments": {"same": 1, "different": 1}},
        3,
    )


def test_status_and_metrics_count_duplicate_messages(payments):
    for options in ({}, {}, {"headers": {"try": 2}}, {"type": "refund"}, {"routing_key": "refund"}):
        receive("payments", {"number": 1}, id="a", **options)
    for mtime in (1, 2):
        receive("payments", gzip.compress(b'{"number":1}', mtime=mtime), id="a", content_encoding="gzip")
    call_command("backwave_status", stdout=(output := StringIO()))
    [metric] = [each for each in BackWaveCollector().collect() if each.name == "backwave_message_copies"]

    assert "Duplicates skipped in payments: 6, with different content: 2." in output.getvalue()
    found = {
        each.labels["content"]: each.value for each in metric.samples if "payments" in each.labels.values()
    }
    assert found == {"same": 4, "different": 2}


def test_duplicate_of_a_message_without_a_stored_digest_counts_as_same(payments):
    payments.apply(make_delivery(1)), Received.objects.update(digest=None)
    payments.apply(make_delivery(1, refund=True))

    assert tally.duplicate_message_counts(using="default") == {"payments": {"same": 1, "different": 0}}


# Hooks.

seen = []
TRACE = {"traceparent": "00-ab-cd-01"}


def of_the_request(task):
    return {**TRACE, "tenant": "ours"}


@contextmanager
def swallow(context):
    seen.append((context.attempt, context.headers, context.task_result.args[0]["headers"]))
    try:
        yield
    except ValueError:
        seen.append("failed")


def test_around_hooks_wrap_message_handlers_and_get_only_trace_headers(payments, settings):
    settings.BACKWAVE = {"AROUND": [f"{__name__}.swallow"]}
    headers = {**TRACE, "tenant": "theirs", "baggage": "x" * 9000}
    seen.clear(), payments.fail(1)
    payments.apply(Delivery(Message(id="a", raw=b'{"number": 1}', headers=headers)))
    payments.then.clear(), run_jobs(), receive("payments", {"number": 2})

    assert seen == [(0, TRACE, headers), "failed", (1, TRACE, headers), (0, {}, {})]
    assert recorded_payments() == [1, 2]


def test_published_message_gets_only_trace_headers_from_on_enqueue_hooks(settings):
    publish("", "untraced", {}, sequence="one")
    settings.BACKWAVE = {"ON_ENQUEUE": [f"{__name__}.of_the_request"]}
    publish("", "alone", {}, headers={"a": 1}), publish_many([("", "many", {})])
    publish("", "in a sequence", {}, sequence="one"), publish("", "own", {}, headers={"traceparent": "own"})

    assert {message.routing_key: message.headers for message in send_pending_messages()} == {
        "untraced": {},
        "alone": {**TRACE, "a": 1},
        "many": TRACE,
        "in a sequence": TRACE,
        "own": {"traceparent": "own"},
    }
