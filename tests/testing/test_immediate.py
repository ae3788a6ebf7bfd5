"""`run_jobs_immediately()`: what starts a run, when it starts, and what the test sees of it."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import pytest
from asgiref.sync import async_to_sync
from django.db import OperationalError, connection, connections, transaction
from django.db.models.signals import post_delete
from django.test.utils import CaptureQueriesContext

from django_backwave import (
    JobState,
    Limit,
    atomic,
    enqueue_many,
    job,
    operations,
    schedules,
    send_event,
)
from django_backwave.amqp import on_message, publish, publish_many, receivers
from django_backwave.client.backend import BackWaveBackend
from django_backwave.exceptions import CannotWait
from django_backwave.models import Job
from django_backwave.testing import (
    RunError,
    assert_enqueued,
    assert_not_enqueued,
    receive,
    run_jobs,
    run_jobs_immediately,
)
from tests.app.models import Entry
from tests.testing import handlers
from tests.testing.handlers import fail, note, seen

pytestmark = pytest.mark.django_db

with_real_commits = pytest.mark.django_db(transaction=True)
in_both_kinds_of_test = pytest.mark.parametrize(
    "kind", ["TestCase", pytest.param("TransactionTestCase", marks=with_real_commits)]
)


@pytest.fixture(autouse=True)
def _clear_recorded_calls():
    seen.clear()


@pytest.fixture
def runs():
    with run_jobs_immediately() as runs:
        yield runs


# What starts a run.

ENQUEUES = {
    "enqueue": lambda: note.enqueue(7),
    "aenqueue": lambda: async_to_sync(note.aenqueue)(7),
    "enqueue_many": lambda: enqueue_many(note, [((7,), {})])[0],
    "prepared": lambda: note.prepare(7).enqueue(),
    "key": lambda: note.using(key="order:7", unique_for="unfinished").enqueue(7),
    "sequence": lambda: note.using(sequence="order:7").enqueue(7),
}


@in_both_kinds_of_test
@pytest.mark.parametrize("way", ENQUEUES)
def test_an_enqueue_returns_the_result_of_its_finished_job(runs, way, kind):
    result = ENQUEUES[way]()

    assert result.return_value == 7
    assert result.wait(0) == 7
    assert [run.result.id for run in runs] == [result.id]


def test_a_plain_task_runs_at_its_enqueue(runs, settings):
    settings.TASKS = {"default": {"BACKEND": "django_backwave.BackWaveBackend"}}
    settings.BACKWAVE = {"MODULES": ["tests.testing.handlers"]}

    assert handlers.plain.enqueue(6).return_value == 7
    assert len(runs) == 1


def test_an_async_handler_runs_before_aenqueue_returns(runs):
    result = async_to_sync(handlers.asynchronous.aenqueue)("key")

    assert result.output == [1, "default"]
    assert seen == ["key"]


REQUEUES = {
    "result": lambda result: result.requeue(),
    "by_id": lambda result: operations.requeue([result.id]),
    "matching": lambda result: operations.requeue_matching(state=JobState.CANCELLED),
}


@pytest.mark.parametrize("way", REQUEUES)
def test_a_requeue_runs_the_job(way):
    result = note.enqueue(7)
    result.cancel()

    with run_jobs_immediately():
        REQUEUES[way](result)

    assert seen == [7]


def test_a_cancel_runs_a_child_that_runs_anyway(runs):
    parent = note.using(run_after=timedelta(days=1)).enqueue("parent")
    note.using(after=parent, if_failed="run_anyway").enqueue("child")
    assert seen == []

    parent.cancel()

    assert seen == ["child"]


def test_a_discard_of_finished_work_runs_the_child(runs):
    note.using(after=(parent := handlers.give_up.enqueue())).enqueue("child")
    assert seen == []

    parent.discard(done=True)

    assert seen == ["child"]


def test_the_end_of_a_pause_runs_the_paused_jobs(runs):
    operations.pause(queue="default")
    note.enqueue(7)
    assert seen == []

    operations.resume(queue="default")

    assert seen == [7]


@job(limit=Limit("immediate", at_once=1))
def note_under_a_limit():
    seen.append("limited")


def test_lifting_a_limit_runs_its_jobs(runs):
    operations.set_limit("immediate", at_once=0)
    note_under_a_limit.enqueue()
    assert seen == []

    operations.reset_limit("immediate")

    assert seen == ["limited"]


def test_run_now_of_a_schedule_runs_its_job(runs):
    schedules.put("nightly", note, "0 3 * * *", args=[7])

    assert schedules.run_now("nightly").output == 7


@job(takes_context=True, steps=["approved"])
def await_approval(context):
    seen.append(context.receive("approved", timeout=3600))


@in_both_kinds_of_test
def test_an_event_continues_the_job_that_waits_for_it(runs, kind):
    result = await_approval.enqueue()

    assert send_event(result, "approved", "ana")
    assert seen == ["ana"]


@pytest.mark.parametrize(
    "send",
    [
        lambda: publish("orders", "paid", 7),
        lambda: publish("orders", "paid", 7, sequence="order-7"),
        lambda: publish_many([("orders", "paid", 7)]),
    ],
    ids=["single", "sequence", "many"],
)
def test_a_published_message_is_in_the_runs(runs, send):
    send()

    assert [message.body for run in runs for message in run.messages] == [7]


def test_jobs_of_a_received_message_wait_for_the_transaction_around_receive(runs, monkeypatch):
    monkeypatch.setattr(receivers, "_receivers", {})
    on_message("payments")(enqueue_for_message)

    receive("payments", 1)
    assert seen == [1]
    with transaction.atomic():
        receive("payments", 2)
        assert seen == [1]
    assert seen == [1, 2]


def enqueue_for_message(message):
    note.enqueue(message.body)


# Transactions.


@in_both_kinds_of_test
@pytest.mark.parametrize("block", [transaction.atomic, atomic], ids=["django", "backwave"])
def test_jobs_run_when_the_outermost_block_ends(runs, block, kind):
    with block():
        with block():
            result = note.enqueue(1)
        note.enqueue(2)
        assert seen == []

    assert seen == [1, 2]
    assert result.state is JobState.SUCCEEDED


@in_both_kinds_of_test
def test_a_rolled_back_job_never_runs(runs, kind):
    with suppress(KeyError), transaction.atomic():
        note.enqueue("outer rollback")
        raise KeyError
    with transaction.atomic():
        note.enqueue("kept")
        with transaction.atomic():
            note.enqueue("inner rollback")
            transaction.set_rollback(True)

    assert seen == ["kept"]


def test_a_job_enqueued_during_a_delete_runs_after_the_delete(runs):
    def enqueue(**_):
        note.enqueue("job")
        seen.append("receiver")

    post_delete.connect(enqueue, sender=Entry)
    try:
        Entry.objects.create(key="key").delete()
    finally:
        post_delete.disconnect(enqueue, sender=Entry)

    assert seen == ["receiver", "job"]


@pytest.mark.urls("tests.testing.urls")
def test_under_atomic_requests_only_a_successful_view_runs_its_job(runs, client, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    client.raise_request_exception = False

    client.get("/order/yes")
    assert seen == []
    client.get("/order/no")
    assert seen == ["from the view"]


@with_real_commits
def test_jobs_run_after_the_on_commit_callbacks_even_if_one_fails(runs):
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        note.enqueue("job")
        transaction.on_commit(lambda: note.enqueue("callback's job"))
        transaction.on_commit(lambda: seen.append("callback"))
        transaction.on_commit(lambda: 1 / 0)

    assert seen == ["callback", "job", "callback's job"]


def test_a_test_case_still_has_to_capture_its_on_commit_callbacks(runs, django_capture_on_commit_callbacks):
    with django_capture_on_commit_callbacks(execute=True):
        transaction.on_commit(lambda: note.enqueue("captured"))
        note.enqueue("direct")
        assert seen == ["direct"]

    assert seen == ["direct", "captured"]


@with_real_commits
def test_without_autocommit_jobs_run_once_it_is_on_again(runs):
    transaction.set_autocommit(False)
    try:
        note.enqueue(7)
        transaction.commit()
        assert seen == []
    finally:
        transaction.set_autocommit(True)

    assert seen == [7]


def test_run_jobs_inside_an_open_block_runs_only_what_it_is_asked_to(runs):
    with transaction.atomic():
        enqueue_many(note, [((1,), {}), ((2,), {})])
        run_jobs(limit=1)
        assert seen == [1]

    assert seen == [1, 2]


def test_a_block_that_outlasts_the_mode_leaves_its_jobs_waiting():
    with transaction.atomic(), run_jobs_immediately():
        note.enqueue(7)
    with run_jobs_immediately(), transaction.atomic():
        pass

    assert_enqueued(note, 7)


# What runs.


def test_a_handlers_enqueues_run_after_it(runs):
    handlers.chain.enqueue(2)

    assert [run.result.args for run in runs] == [[2], [1], [0]]


@pytest.fixture
def low_limits(monkeypatch):
    monkeypatch.setattr("django_backwave.testing.inline_worker.DEFAULT_ATTEMPT_LIMIT", 3)
    monkeypatch.setattr("django_backwave.testing.immediate_chains.MAX_CHAIN_LENGTH", 5)
    monkeypatch.setattr("django_backwave.testing.immediate_chains.MAX_RECURSIVE_JOBS", 8)


def test_an_endless_chain_raises_run_error_from_the_enqueue(runs, low_limits):
    with pytest.raises(RunError, match=r"handlers\.forever ends a chain of 6 attempts"):
        handlers.forever.enqueue()


@job
def ping():
    enqueue_many(pong, [((), {})] * 3)


@job
def pong():
    enqueue_many(ping, [((), {})] * 3)


def test_an_endless_chain_that_branches_is_stopped_while_it_is_short(runs, low_limits):
    with pytest.raises(RunError, match="ping is part of a recursion that has made 9 jobs"):
        ping.enqueue()

    assert len(runs) == 1 + 3 + 3


@job
def fan_out(count, sequence=None):
    for number in range(count):
        note.using(sequence=sequence).enqueue(number)


@pytest.mark.parametrize("sequence", [None, "order:7"])
def test_a_handler_may_enqueue_any_number_of_jobs(runs, low_limits, sequence):
    fan_out.enqueue(10, sequence)

    assert seen == list(range(10))


@job
def split(parts):
    enqueue_many(split, [((0,), {})] * parts)


def test_a_handler_may_split_its_work_into_jobs_of_its_own_name(runs, low_limits):
    split.enqueue(10)

    assert len(runs) == 11


def test_the_test_may_enqueue_any_number_of_jobs(runs, low_limits):
    with transaction.atomic():
        enqueue_many(note, [((number,), {}) for number in range(10)])
        operations.cancel_matching(queue="default")
    operations.requeue_matching(state=JobState.CANCELLED)
    enqueue_many(note, [((number,), {}) for number in range(10)])

    assert len(seen) == 20


@job
def wait_for_another_job():
    note.enqueue(7).wait()


@job
async def await_another_job():
    await (await note.aenqueue(7)).await_()


@in_both_kinds_of_test
@pytest.mark.parametrize("waiting", [wait_for_another_job, await_another_job], ids=["sync", "async"])
def test_a_handlers_endless_wait_is_refused(waiting, kind):
    with pytest.raises(CannotWait, match="no other job while a handler runs"), run_jobs_immediately():
        waiting.enqueue()


current_request = threading.local()


@job
def read_thread_local():
    return current_request.user


def test_a_job_sees_its_callers_thread_locals(runs):
    current_request.user = "ada"

    assert read_thread_local.enqueue().output == "ada"


def test_a_delayed_job_waits_for_run_jobs(runs):
    note.using(run_after=timedelta(hours=1)).enqueue("later")
    note.enqueue("now")

    assert_enqueued(note, "later")
    assert_not_enqueued(note, "now")
    run_jobs(until=timedelta(hours=2))
    assert seen == ["now", "later"]


def test_a_handlers_error_is_recorded_and_raised_at_the_end_of_the_block():
    with pytest.raises(ValueError, match="no stock"), run_jobs_immediately() as runs:
        with suppress(Exception), transaction.atomic():
            result = fail.enqueue()
            note.enqueue("next job")
        seen.append("caller")

    assert seen == ["next job", "caller"]
    assert [run.outcome for run in runs] == ["failed", "succeeded"]
    assert result.errors[0].exception_class is ValueError
    assert Job.objects.get(pk=result.id).state == JobState.READY


def test_a_handlers_error_fails_a_decorated_test_that_has_passed():
    @run_jobs_immediately()
    def passing_test():
        fail.enqueue()
        seen.append("passed")

    with pytest.raises(ValueError, match="no stock"):
        passing_test()

    assert seen == ["passed"]


def test_a_handlers_error_is_not_hidden_by_the_blocks_own():
    with pytest.raises(ValueError, match="no stock") as caught, run_jobs_immediately():
        fail.enqueue()
        raise KeyError

    assert type(caught.value.__context__) is KeyError


def test_errors_of_one_class_are_raised_as_the_first():
    with pytest.raises(ValueError, match=r"first\n2 attempts have failed.*second"), run_jobs_immediately():
        fail.enqueue("first")
        fail.enqueue("second")


def test_errors_of_several_classes_are_raised_as_a_group():
    with pytest.RaisesGroup(ValueError, OperationalError), run_jobs_immediately():
        fail.enqueue()
        lose_another_connection.enqueue()


def test_a_keyboard_interrupt_in_a_handler_ends_the_test_at_once():
    with pytest.raises(KeyboardInterrupt), run_jobs_immediately():
        fail.enqueue()
        handlers.interrupted.enqueue()
        seen.append("caller")

    assert seen == []


def test_without_raise_errors_a_handlers_error_is_only_recorded():
    with run_jobs_immediately(raise_errors=False) as runs:
        fail.enqueue()

    assert str(runs[0].error) == "no stock"


@job
def lose_another_connection():
    raise OperationalError("server closed the connection unexpectedly")


@with_real_commits
def test_a_handlers_database_error_is_not_taken_for_a_failed_commit():
    with pytest.raises(OperationalError) as caught, run_jobs_immediately(), atomic():
        lose_another_connection.enqueue()

    assert not hasattr(caught.value, "disposition")


@in_both_kinds_of_test
def test_query_counts_are_the_same_as_without_the_mode(kind):
    def count_queries():
        with CaptureQueriesContext(connection) as queries:
            handlers.clash.enqueue()
            Entry.objects.count()
        return len(queries)

    note.enqueue("the first enqueue may read the server's settings")
    without = count_queries()
    Job.objects.all().delete()

    with run_jobs_immediately() as runs:
        assert count_queries() == without
    assert len(runs) == 1


@pytest.mark.django_db(databases=["default", "other"])
def test_a_job_in_an_outbox_is_delivered_and_run(runs, settings):
    settings.BACKWAVE = {"DATABASE": "other"}

    with transaction.atomic():
        result = note.using(outbox="default").enqueue(7)

    assert result.output == 7


@job
def enqueue_through_the_outbox():
    note.using(outbox="other").enqueue(7)


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_an_outbox_is_read_only_once_something_has_connected_to_it(runs, settings):
    settings.BACKWAVE = {"OTHER_DATABASES": ["other"]}
    connections["other"].close()

    note.enqueue(1)
    assert connections["other"].connection is None
    enqueue_through_the_outbox.enqueue()

    assert seen == [1, 7]


def test_a_database_that_the_test_may_not_use_is_left_alone(runs, settings):
    settings.BACKWAVE = {"SHARDS": ["other"]}

    assert note.using(database="default").enqueue(7).output == 7


# Threads.


def call_in_thread(function):
    def call():
        try:
            return function()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as executor:
        return executor.submit(call).result()


@with_real_commits
def test_the_enqueuing_thread_runs_the_job(runs):
    result, thread = call_in_thread(lambda: (handlers.thread.enqueue(), threading.current_thread()))

    assert result.output == thread.name


@job
def enqueue_from_a_thread():
    call_in_thread(lambda: note.enqueue("from the thread"))
    seen.append("handler")


@with_real_commits
def test_a_thread_leaves_its_job_to_the_thread_that_already_runs_jobs(runs):
    enqueue_from_a_thread.enqueue()

    assert seen == ["handler", "from the thread"]


# Turning it on and off.


def test_the_innermost_use_decides(runs):
    with run_jobs_immediately(False):
        note.enqueue(1)
        assert seen == []
        with run_jobs_immediately():
            note.enqueue(2)
        assert seen == [1, 2]
    note.enqueue(3)

    assert seen == [1, 2, 3]


@run_jobs_immediately()
def test_it_decorates_a_test_that_has_fixtures(settings):
    assert note.enqueue(7).output == 7


def test_it_decorates_a_coroutine_function():
    @run_jobs_immediately()
    async def enqueue():
        await asyncio.sleep(0)
        return await note.aenqueue(7)

    assert async_to_sync(enqueue)().output == 7


def test_a_decorator_without_parentheses_is_refused():
    with pytest.raises(TypeError, match=r"write @run_jobs_immediately\(\), with parentheses"):
        run_jobs_immediately(test_the_innermost_use_decides)


def test_nothing_is_patched_while_it_is_off():
    def current_functions():
        return transaction.Atomic.__exit__, BackWaveBackend.enqueue

    originals = current_functions()
    with run_jobs_immediately(False):
        assert current_functions() == originals
    with suppress(ValueError), run_jobs_immediately(), run_jobs_immediately():
        assert current_functions() != originals
        fail.enqueue()

    assert current_functions() == originals
