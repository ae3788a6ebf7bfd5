"""The order in an outbox: enqueues of one key, and jobs after others."""

import json
import pickle
import threading
from datetime import timedelta
from itertools import permutations
from unittest import mock
from uuid import UUID

import pytest
from django.db import connections, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave import PreparedEnqueue, enqueue_many, operations, why
from django_backwave.base import ids
from django_backwave.client import outbox
from django_backwave.core.keys import Intent, OnConflict, Window
from django_backwave.core.states import JobState
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Attempt, Job, Latch
from django_backwave.store.database import clock as store_clock
from django_backwave.store.maintenance import key_retention, retention
from django_backwave.testing import run_jobs
from tests.amqp.support import echo, run_command, wait_until_done, worker
from tests.support.factories import NOW

pytestmark = pytest.mark.django_db(transaction=True, databases="__all__")

via = echo.using(outbox="default")
LAST_WINS = {"key": "price", "on_conflict": "replace", "unique_for": "pending"}
price, direct = via.using(**LAST_WINS), echo.using(**LAST_WINS)
WORKER, JOBS = ("--database", "default", "--queue", "outbox"), {"BACKWAVE_TEST_JOBS": "other"}


@pytest.fixture(autouse=True)
def _store_jobs_in_other_database(settings):
    settings.BACKWAVE = {"DATABASE": "other"}


def outbox_rows(*results):
    return Job.objects.using("default").filter(pk__in=[each.id for each in results])


def deliver_outbox(**options):
    return [each.outcome for each in run_jobs(database="default", raise_errors=False, **options)]


def deliver_one_outbox_row(result):
    outbox_rows(result).update(priority=50)
    assert deliver_outbox(limit=1) == ["succeeded"]


def fail_first_delivery():
    with mock.patch.object(PreparedEnqueue, "enqueue", side_effect=InvalidJob("not now")):
        deliver_outbox(limit=1)


def requeue_deliveries(*results):
    operations.requeue([each.id for each in results], using="default")


def run_and_get_outputs(**options):
    return [each.result.output for each in run_jobs(**options)]


# Keys.


@pytest.mark.parametrize("window", ["pending", "unfinished", "forever", 3600])
def test_the_last_replacement_wins_in_any_order_of_arrival(window):
    for order in permutations(range(3)):
        results = [price.using(key=str(order), unique_for=window).enqueue(value) for value in range(3)]
        for number in order:
            deliver_one_outbox_row(results[number])

        assert run_and_get_outputs() == [2], order
        assert [each.wait(0) for each in results] == [2, 2, 2]


@pytest.mark.parametrize("on_conflict", ["replace", "return"])
@pytest.mark.parametrize("window", ["pending", "unfinished", "forever", 60])
def test_a_dead_delivery_that_is_requeued_does_not_run_after_a_later_one(clock, window, on_conflict):
    task = price.using(unique_for=window, on_conflict=on_conflict)
    first, _ = task.enqueue(1), task.enqueue(2)
    fail_first_delivery()
    deliver_outbox()
    assert run_and_get_outputs() == [2]
    clock.advance(days=6)

    requeue_deliveries(first)

    assert (deliver_outbox(), run_and_get_outputs(), first.wait(0)) == (["succeeded"], [], 2)


def test_the_key_is_remembered_while_an_earlier_enqueue_can_arrive(clock):
    clock.move_to(ids.timestamp_of_id(ids.new_id()))  # the seven days count by the caller's clock
    direct.enqueue(0)
    clock.advance(seconds=1)
    price.enqueue(1)
    deliver_one_outbox_row(price.enqueue(2))
    assert run_and_get_outputs() == [2]
    clock.advance(days=6)
    assert retention.prune(keep_done=1, keep_dead=1, using="other") == 1
    key_retention.prune_keys(using="other")

    assert (deliver_outbox(), run_and_get_outputs()) == (["succeeded"], [])
    clock.advance(days=2)
    assert (key_retention.prune_keys(using="other"), key_retention.prune_keys(using="default")) == (1, 1)


def test_in_one_batch_the_last_call_wins():
    results = enqueue_many(price, [((value,), {}) for value in range(3)])
    for each in reversed(results):
        deliver_one_outbox_row(each)

    assert run_and_get_outputs() == [2]


def test_last_replacement_wins_despite_clock_skew_between_callers():
    ahead = ids.new_id().int + (60_000 << 80)
    with mock.patch("django_backwave.client.enqueue.new_jobs.new_id", return_value=UUID(int=ahead)):
        first = price.enqueue(1)
    deliver_one_outbox_row(price.enqueue(2))
    deliver_one_outbox_row(first)

    assert run_and_get_outputs() == [2]


@pytest.mark.parametrize("skew", [-60, 0, 60])
def test_direct_and_outbox_enqueues_stay_ordered_despite_database_clock_skew(skew):
    seconds = 0

    def tell(using):
        return NOW + timedelta(seconds=seconds + (skew if using == "other" else 0))

    def arguments():
        return [each.payload["args"] for each in Job.objects.using("other")]

    with store_clock.use_virtual_clock(tell):
        first = price.enqueue(1)
        seconds += 1
        direct.enqueue(2)
        seconds += 1
        price.enqueue(3)
        deliver_one_outbox_row(first)
        assert arguments() == [[2]]
        deliver_outbox()
        assert arguments() == [[3]]


def test_delivery_older_than_a_direct_enqueue_runs_only_if_its_arguments_are_equal(clock):
    """The direct one's job may have missed what the outbox's transaction wrote."""
    same, _ = price.enqueue("same"), price.enqueue("other")
    clock.advance(seconds=1)
    direct.enqueue("same")
    assert run_and_get_outputs() == ["same"]

    deliver_one_outbox_row(same)
    deliver_outbox()

    assert run_and_get_outputs() == ["same"]


def test_run_again_and_duplicate_enqueues_do_not_supersede_a_pending_delivery(clock):
    old = direct.enqueue(0)
    run_and_get_outputs()
    price.enqueue(1)
    clock.advance(seconds=1)
    operations.run_again([old.id])
    direct.using(on_conflict="return").enqueue(2)

    deliver_outbox()

    assert run_and_get_outputs() == [1]


@pytest.mark.parametrize(
    ("window", "state"),
    [
        ("pending", JobState.SUCCEEDED),
        *((each, JobState.DEAD_LETTERED) for each in ("unfinished", "forever", 60)),
    ],
)
def test_replacing_a_started_job_dead_letters_the_delivery_unless_unique_for_pending(window, state):
    price.using(unique_for=window).enqueue(1)
    deliver_outbox()
    Job.objects.using("other").update(started_at=NOW, attempt=1)

    later = price.using(unique_for=window).enqueue(2)
    deliver_outbox()

    assert outbox_rows(later).get().job_state is state


@pytest.mark.repeat_on("postgres")
def test_of_overlapping_transactions_the_last_to_commit_wins():
    commits, done = [], threading.Event()

    def second():
        with transaction.atomic():
            price.enqueue(2)
            commits.append(2)
        done.set(), connections.close_all()

    helper = threading.Thread(target=second)
    with transaction.atomic():
        price.enqueue(1)
        helper.start()
        done.wait(0.3)  # its chance to get past
        commits.append(1)
    helper.join()
    deliver_outbox()

    assert run_and_get_outputs() == commits[-1:]


def test_serialized_intent_omits_ordering_fields():
    intent = Intent("k", OnConflict.RETURN, Window.PENDING, frozenset("n"))
    [text] = outbox_rows(price.enqueue(1)).get().payload["args"]

    assert json.loads(text)["job"]["intent"] == ["price", "replace", "pending", [echo.job_name]]
    assert intent._replace(occurrence=NOW).__reduce__() == (Intent, intent[:4])
    assert pickle.loads(pickle.dumps(intent)) == intent  # noqa: S301


@pytest.mark.repeat_on("postgres")
@pytest.mark.slow
def test_concurrent_workers_deliver_the_last_replacement_of_each_key():
    with worker(*WORKER, **JOBS), worker(*WORKER, **JOBS):
        operations.pause(queue="outbox", using="default")
        for product in range(30):
            for value in (1, 2, 3):
                price.using(key=f"price:{product}").enqueue(value)
        operations.resume(queue="outbox", using="default")
        wait_until_done()

    assert [each.payload["args"] for each in Job.objects.using("other")] == [[3]] * 30
    assert set(Job.objects.using("default").values_list("state", flat=True)) == {JobState.SUCCEEDED}


# Jobs after others.


def enqueue_chain(length, **options):
    results = []
    for number in range(length):
        results.append(via.using(after=results[-1:], **options).enqueue(number))
    return results


def emulate_0_2_0_outbox():
    return mock.patch.object(outbox.outbox, "outstanding_deliveries", return_value={})


@pytest.mark.slow
def test_one_drain_delivers_a_chain():
    with transaction.atomic():
        enqueue_chain(40)

    assert run_command("backwave_worker", *WORKER, "--drain", **JOBS).code == 0

    assert Attempt.objects.using("default").count() == 40
    assert run_and_get_outputs() == list(range(40))


@pytest.mark.parametrize("if_failed", ["wait", "cancel", "run_anyway"])
def test_a_chain_waits_for_a_failed_delivery_and_goes_on_after_its_requeue(if_failed):
    first, second, _ = enqueue_chain(3, if_failed=if_failed)
    fail_first_delivery()
    assert (deliver_outbox(until=timedelta(hours=1)), run_and_get_outputs()) == ([], [])
    assert first.id in str(why(second))

    requeue_deliveries(first)

    assert (deliver_outbox(), run_and_get_outputs()) == (["succeeded"] * 3, [0, 1, 2])


def test_a_child_that_is_enqueued_after_the_failure_waits_too():
    parent = via.enqueue(0)
    fail_first_delivery()
    via.using(after=parent, if_failed="run_anyway").enqueue(1)
    assert deliver_outbox() == []

    requeue_deliveries(parent)

    assert (deliver_outbox(), run_and_get_outputs()) == (["succeeded"] * 2, [0, 1])


def test_a_cancelled_delivery_cancels_those_after_it():
    results = enqueue_chain(3, if_failed="run_anyway")
    operations.cancel([results[0].id], using="default")
    assert deliver_outbox() == []
    assert {each.job_state for each in outbox_rows(*results)} == {JobState.CANCELLED}

    requeue_deliveries(*results)

    assert (deliver_outbox(), run_and_get_outputs()) == (["succeeded"] * 3, [0, 1, 2])


def test_fan_in_delivery_waits_only_for_undelivered_parents():
    there = [echo.enqueue("direct"), via.enqueue("delivered")]
    deliver_outbox()
    pages = enqueue_many(via, [((number,), {}) for number in range(40)])
    via.using(after=there + list(pages), key="sum").enqueue("sum")
    assert Latch.objects.using("default").count() == 40
    assert deliver_outbox(limit=40) == ["succeeded"] * 40

    with CaptureQueriesContext(connections["other"]) as statements:
        assert deliver_outbox() == ["succeeded"]

    assert len(statements) < 40
    assert (Latch.objects.using("other").count(), run_and_get_outputs()[-1]) == (42, "sum")


def test_chain_stored_without_links_waits_for_a_failed_delivery(clock):
    with emulate_0_2_0_outbox():
        first, _ = enqueue_chain(2, if_failed="run_anyway")
    fail_first_delivery()
    assert set(deliver_outbox(until=timedelta(minutes=5))) == {"snoozed"}

    requeue_deliveries(first)

    assert (deliver_outbox(until=timedelta(minutes=5)), run_and_get_outputs()) == (["succeeded"] * 2, [0, 1])


@pytest.mark.parametrize(("cancel", "words"), [(True, "was cancelled"), (False, "was not delivered by")])
def test_child_stored_without_a_link_gives_up_if_its_parent_is_cancelled_or_overdue(clock, cancel, words):
    with emulate_0_2_0_outbox():
        first, second = enqueue_chain(2)
    if cancel:
        operations.cancel([first.id], using="default")
    else:
        clock.move_to(ids.timestamp_of_id(UUID(second.id)) + timedelta(days=8))

    deliver_outbox()

    assert words in outbox_rows(second).get().cause
