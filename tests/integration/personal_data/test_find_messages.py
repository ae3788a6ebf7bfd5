"""`operations.find()` searches the bodies of RabbitMQ messages, sent and received."""

import gzip
import json

import pytest
from django.utils import timezone

from django_backwave import JobState, operations
from django_backwave.amqp import Message, on_message, publish, publish_many, receivers
from django_backwave.client import registry
from django_backwave.models import Job
from django_backwave.operations import DeleteResult
from django_backwave.store.enqueue.enqueue import insert_many
from django_backwave.testing import run_jobs

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]

ADDRESS = 'an"é@example.com'


def body_with(address):
    return {"patients": [{"email": address}]}


def as_json(address, **options):
    return json.dumps(body_with(address), **options)


WAYS_TO_PUBLISH = {
    "json": lambda address: publish("e", "k", body_with(address)),
    "gzip": lambda address: publish("e", "k", body_with(address), content_encoding="gzip"),
    "latin-1": lambda address: publish("e", "k", body_with(address), content_encoding="latin-1"),
    "bytes": lambda address: publish("e", "k", as_json(address).encode()),
    "gzip bytes": lambda address: publish(
        "e", "k", gzip.compress(as_json(address).encode()), content_encoding="gzip"
    ),
    "many": lambda address: publish_many([("e", "k", {}), ("e", "k", body_with(address))]),
}

RECEIVED = {
    "json": lambda address: Message(raw=as_json(address).encode()),
    "gzip": lambda address: Message(raw=gzip.compress(as_json(address).encode()), content_encoding="gzip"),
    "utf-16": lambda address: Message(
        raw=as_json(address, ensure_ascii=False).encode("utf-16"),
        content_type="application/json; charset=utf-16",
    ),
    "mislabelled": lambda address: Message(
        raw=as_json(address).encode(), content_type="text/plain", content_encoding="gzip"
    ),
    "no byte order": lambda address: Message(
        raw=as_json(address, ensure_ascii=False).encode("utf-16be"), content_type="text/plain; charset=utf-16"
    ),
    "gzip as deflate": lambda address: Message(
        raw=gzip.compress(as_json(address).encode()), content_encoding="deflate"
    ),
    "truncated": lambda address: Message(raw=as_json(address).encode()[:-2]),
}


@pytest.fixture
def store_received(monkeypatch):
    """A function that stores a message as the consumer does when its handler has failed."""
    monkeypatch.setattr(receivers, "_receivers", {})
    monkeypatch.setattr(registry._registry, "_builtin", dict(registry._registry._builtin))
    on_message("patients")(body_with)
    receiver = receivers.declared()["patients"]
    return lambda message: insert_many([receiver.build_job(message, None)], using="default")


def assert_only_the_whole_address_is_found(store):
    store(ADDRESS)
    wanted = Job.objects.get().pk
    store(f"jo{ADDRESS}")

    assert operations.find(ADDRESS) == [wanted]


@pytest.mark.parametrize("way", WAYS_TO_PUBLISH)
def test_published_body_is_searched(way):
    assert_only_the_whole_address_is_found(WAYS_TO_PUBLISH[way])


@pytest.mark.parametrize("kind", RECEIVED)
def test_received_body_is_searched(store_received, kind):
    assert_only_the_whole_address_is_found(lambda address: store_received(RECEIVED[kind](address)))


def test_sent_message_is_deleted_and_an_unsent_one_is_cancelled():
    publish("e", "k", body_with(ADDRESS))
    run_jobs()
    publish("e", "k", body_with(ADDRESS))

    assert len(operations.delete(operations.find(ADDRESS), cancel=True)) == 2
    assert not Job.objects.exists()


def publish_for_two_people():
    publish_many([("e", "k", body_with("ben@example.com")), ("e", "k", body_with(ADDRESS))])
    [job_id] = operations.find(ADDRESS)
    return job_id


def test_job_with_several_messages_is_deleted_only_after_they_are_sent():
    job_id = publish_for_two_people()

    assert operations.delete([job_id], cancel=True) == {job_id: DeleteResult.UNFINISHED}
    assert [run.outcome for run in run_jobs()] == ["succeeded"]
    assert operations.delete([job_id]) == {job_id: DeleteResult.DELETED}


@pytest.mark.parametrize("state", [JobState.DEAD_LETTERED, JobState.QUARANTINED])
def test_dead_letter_with_several_messages_is_needed_until_it_is_discarded(state):
    job_id = publish_for_two_people()
    Job.objects.update(state=state, finished_at=timezone.now())

    assert operations.delete([job_id], cancel=True) == {job_id: DeleteResult.NEEDED}
    operations.discard([job_id])
    assert operations.delete([job_id]) == {job_id: DeleteResult.DELETED}


@pytest.mark.parametrize("payload", [[], {"args": [7]}, {"args": [[{"body": 7}]]}], ids=str)
def test_damaged_message_does_not_stop_the_search(store_received, payload):
    publish("e", "k", {})
    store_received(Message(raw=b"\xff\0"))
    assert operations.find(ADDRESS) == []
    Job.objects.update(payload=payload)
    publish("e", "k", body_with(ADDRESS))

    assert len(operations.find(ADDRESS)) == 1
