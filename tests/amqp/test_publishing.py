"""`publish()` and sequences without a broker. G16 has the guarantee."""

import subprocess
import sys
from datetime import date, timedelta
from decimal import Decimal

import pytest
from django.db import transaction

from django_backwave import operations
from django_backwave.amqp import Message, publish, publish_many, publishing, sequences
from django_backwave.amqp import reads as messages
from django_backwave.core.states import JobState
from django_backwave.exceptions import (
    BrokerUnavailable,
    ForeignTransaction,
    InvalidJob,
    InvalidMessage,
)
from django_backwave.models import Job, Outgoing
from tests.amqp.support import send_and_get_bodies, send_pending_messages
from tests.support.databases import child_environment

pytestmark = pytest.mark.django_db


def test_publish_sends_the_given_body_and_properties(settings):
    """Whatever the setting says, `run_jobs()` reaches no broker."""
    settings.BACKWAVE = {"RABBITMQ": {"HOST": "rabbit.invalid"}}
    settings.TASKS = {"default": {"BACKEND": "django_backwave.BackWaveBackend", "QUEUES": ["default"]}}
    body, headers = {"on": date(2026, 1, 2), "sum": Decimal("1.50"), "to": "Zoë"}, {"try": [1, {"a": None}]}
    id = publish("orders", "paid", body, type="order.paid", headers=headers)
    text = publish("", "mail", "<a/>", content_type="application/xml")

    raw = '{"on":"2026-01-02","sum":"1.50","to":"Zoë"}'.encode()
    given = {"exchange": "orders", "routing_key": "paid", "type": "order.paid", "headers": headers}
    assert send_pending_messages() == [
        Message(id=id, raw=raw, content_type="application/json", **given),
        Message(id=text, raw=b"<a/>", routing_key="mail", content_type="application/xml"),
    ]
    assert Job.objects.get(pk=id).queue == "messages"


def nested_dict(depth):
    return {"a": nested_dict(depth - 1)} if depth else 1


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"routing_key": "é" * 128}, "routing_key must be a string of at most 255 bytes"),
        ({"exchange": None}, "exchange must be a string"),
        ({"type": "\ud800"}, "Lone surrogate"),
        ({"body": b"{"}, "is not JSON"),
        ({"body": '{"order": 1}'}, "encoded twice"),
        ({"body": {1, 2}}, "Unsupported type set"),
        ({"body": float("nan")}, "not valid JSON"),
        ({"body": "x" * 300_000}, "MAX_PAYLOAD"),
        ({"content_type": "text/plain"}, "must be a string or bytes for the type 'text/plain'"),
        ({"headers": ["a"]}, "must be a dict"),
        ({"headers": {"a": [2**63]}}, "64 bits"),
        ({"headers": {"a": {"b" * 256: 1}}}, "header name"),
        ({"headers": {"CC": "ada@example.com"}}, "list of routing keys"),
        ({"headers": nested_dict(11)}, "nested deeper"),
        ({"headers": {"a": "x" * 20_000}}, "16,384 bytes"),
        ({"sequence": ""}, "1 to 200 characters"),
        ({"sequence": 17}, "must be a string"),
        ({"using": "nowhere"}, "alias of DATABASES"),
    ],
)
def test_invalid_message_is_rejected_before_any_query(changes, words, django_assert_num_queries):
    with django_assert_num_queries(0), pytest.raises(InvalidJob, match=words):
        publish(**{"exchange": "orders", "routing_key": "paid", "body": {}} | changes)


@pytest.mark.parametrize("wrong", ["abc", ("orders", {}), ("orders", 7, {})])
def test_publish_many_writes_nothing_if_one_message_is_invalid(wrong):
    with pytest.raises(InvalidMessage) as refused:
        publish_many([("orders", "paid", 1), wrong])

    assert "number 1 " in refused.value.__notes__[0]
    assert (publish_many([]), Job.objects.count()) == ([], 0)


@pytest.mark.parametrize(("size", "jobs"), [(1, 3), (300, 4)])
def test_publish_many_splits_messages_into_jobs_by_count_and_size(size, jobs):
    ids = publish_many(
        ("orders", "paid", "é" * (size // 2)) for _ in range(2 * publishing.MAX_MESSAGES_PER_JOB + 1)
    )

    assert Job.objects.count() == jobs
    assert max(len(str(each.payload["args"])) for each in Job.objects.all()) < 300_000
    assert [each.id for each in send_pending_messages()] == ids
    assert (len(set(ids)), ids[1]) == (2001, f"{Job.objects.earliest('pk').pk}:1")


@pytest.mark.django_db(transaction=True, databases="__all__")
@pytest.mark.parametrize("sequence", [None, "a"])
def test_publish_in_another_databases_transaction_requires_using(settings, sequence):
    settings.BACKWAVE = {"DATABASE": "other"}
    with transaction.atomic():
        with pytest.raises(ForeignTransaction, match="using='default' for a message"):
            publish("orders", "paid", 1, sequence=sequence)
        publish("orders", "paid", 2, sequence=sequence, using="default")

    assert (send_and_get_bodies(), send_and_get_bodies(database="default")) == ([], [2])


def test_long_sequence_yields_to_other_sequences_between_flushes(monkeypatch, clock):
    monkeypatch.setattr(sequences, "MAX_MESSAGES_PER_FLUSH", 2)
    for body in ("a1", "a2", "a3", "b1"):
        publish("orders", "paid", body, sequence=body[0])

    assert send_and_get_bodies() == ["a1", "a2", "b1", "a3"]


def test_new_message_does_not_wait_for_the_retry_of_a_deleted_one(broker_errors, clock):
    broker_errors["paid"] = BrokerUnavailable("full")
    publish("orders", "paid", 1, sequence="a")
    send_and_get_bodies(until=timedelta(hours=1))
    Outgoing.objects.all().delete()  # as if a flush beside this one had sent it

    publish("orders", "shipped", 2, sequence="a")

    assert send_and_get_bodies() == [2]


def test_a_cancelled_flush_is_replaced_after_ten_minutes(clock, monkeypatch):
    (
        monkeypatch.setattr(messages, "MAX_ROWS_PER_READ", 2),
        monkeypatch.setattr(messages, "MAX_READS_PER_SEARCH", 1),
    )
    for body in ("a1", "a2", "a3", "b1"):
        publish("orders", "paid", body, sequence=body[0])
    operations.cancel(Job.objects.values_list("pk", flat=True))
    sequences.enqueue_missing_flushes(after="", using="default")
    assert send_and_get_bodies() == []

    clock.advance(seconds=601)
    for _ in range(2):
        assert (
            sequences.enqueue_missing_flushes(
                after=sequences.enqueue_missing_flushes(after="", using="default"), using="default"
            )
            == ""
        )

    assert Job.objects.filter(state=JobState.READY).count() == 2
    assert send_and_get_bodies() == ["a1", "a2", "a3", "b1"]


@pytest.mark.slow
@pytest.mark.only_on("sqlite")
def test_a_web_process_does_not_import_pika():
    code = (
        "import sys, django; django.setup()\n"
        "from django.core.management import call_command; call_command('check')\n"
        "import django_backwave.amqp, django_backwave.testing.messages, django_backwave.urls\n"
        "assert 'pika' not in sys.modules"
    )
    changes = {"DJANGO_SETTINGS_MODULE": "tests.amqp.settings", "BACKWAVE_TEST_RABBITMQ_PORT": "1"}
    subprocess.run([sys.executable, "-c", code], env=child_environment(**changes), check=True)
