"""G16: a message exists if and only if its transaction commits, and is confirmed, or its job says why not."""

from contextlib import suppress
from datetime import timedelta

import pytest
from django.db import transaction

from django_backwave.amqp import publish, publish_many
from django_backwave.core.states import UNFINISHED, JobState
from django_backwave.exceptions import BrokerUnavailable, MessageReturned
from django_backwave.models import Job, Outgoing
from tests.amqp.support import Crash, broker_errors, crashing_at, send_and_get_bodies, send_pending_messages  # noqa: F401
from tests.app.models import Entry
from tests.store.races import race_in_rounds, run_concurrently
from tests.support.factories import second_connection

pytestmark = [pytest.mark.guarantee("G16"), pytest.mark.django_db(transaction=True)]

WAYS = {
    "one": lambda body: publish("orders", "paid", body),
    "many": lambda body: publish_many([("orders", "paid", body)])[0],
    "sequence": lambda body: publish("orders", "paid", body, sequence="order-1"),
}


@pytest.mark.parametrize("way", WAYS)
def test_a_message_commits_with_its_transaction(way):
    with suppress(Crash), transaction.atomic():
        WAYS[way]("rolled back")
        raise Crash
    with second_connection() as other, transaction.atomic():
        WAYS[way]("committed")
        assert not Job.objects.using(other).exists()

    assert send_and_get_bodies() == ["committed"]


@pytest.mark.parametrize("way", WAYS)
def test_message_republished_after_a_crash_keeps_its_id(way, clock):
    id = WAYS[way]("paid")
    with crashing_at("publish: confirmed"):
        first = send_pending_messages()

    assert [each.id for each in first + send_pending_messages(until=timedelta(minutes=1))] == [id, id]


def test_message_returned_counts_as_a_failure_but_broker_unavailable_does_not(broker_errors, clock):  # noqa: F811
    broker_errors |= {"unbound": MessageReturned("no broker queue"), "full": BrokerUnavailable("full")}
    good, unbound, full = publish_many([("orders", key, 1) for key in ("good", "unbound", "full")])

    assert [each.id for each in send_pending_messages(until=timedelta(hours=3))] == [good]
    dead = Job.objects.get(state=JobState.DEAD_LETTERED)
    assert (dead.payload["args"][0][0]["id"], dead.cause) == (unbound, "MessageReturned: no broker queue")
    assert Job.objects.get(state=JobState.READY).failures == 0
    broker_errors.clear()
    assert [each.id for each in send_pending_messages(until=timedelta(minutes=5))] == [full]


def test_a_sequence_goes_out_in_the_order_of_its_commits():
    counter = Entry.objects.filter(pk=Entry.objects.create(key="counter", value="").pk)

    def write(_):
        with transaction.atomic():
            id = publish("orders", "paid", 1, sequence="order-1")
            counter.update(value=counter.get().value + f" {id}")

    race_in_rounds(5, *[write] * 4)

    assert [each.id for each in send_pending_messages()] == counter.get().value.split()
    assert len(counter.get().value.split()) == 20


@pytest.mark.parametrize("error", [MessageReturned("no broker queue"), BrokerUnavailable("away")])
def test_a_stuck_message_holds_its_sequence_and_no_other(broker_errors, clock, error):  # noqa: F811
    broker_errors["stuck"] = error
    publish("orders", "stuck", 0, sequence="a")
    publish("orders", "paid", "other", sequence="b")
    assert send_and_get_bodies() == ["other"]
    for number in range(1, 6):
        publish("orders", "paid", number, sequence="a")
        assert send_and_get_bodies(until=timedelta(minutes=10)) == []
        assert Job.objects.filter(state__in=UNFINISHED).count() == 1, "flushes must not pile up"
    assert Outgoing.objects.earliest("pk").refusal == f"{type(error).__name__}: {error}"
    assert set(Job.objects.values_list("failures", flat=True)) == {0}

    broker_errors.clear()
    assert send_and_get_bodies(until=timedelta(minutes=5)) == list(range(6))
    assert not Outgoing.objects.exists()


@pytest.mark.needs("row_locks")
def test_sequence_is_published_once_its_locked_row_is_released(clock):
    publish("orders", "paid", 1, sequence="a"), publish("orders", "paid", 2, sequence="a")
    with second_connection() as other, transaction.atomic(using=other):
        Outgoing.objects.using(other).select_for_update().get(pk=Outgoing.objects.earliest("pk").pk)
        assert run_concurrently(send_and_get_bodies) == [[]]

    assert send_and_get_bodies(until=timedelta(seconds=3)) == [1, 2]
