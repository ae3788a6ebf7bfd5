"""Short ways to send and to receive, with a broker and without one."""

import json
import os
from contextlib import contextmanager
from typing import NamedTuple
from unittest import mock
from uuid import uuid4

import pytest

from django_backwave import job
from django_backwave.amqp import Message, on_message, receivers
from django_backwave.amqp.consuming.applier import MessageApplier
from django_backwave.client import discovery, registry
from django_backwave.core.states import UNFINISHED, JobState
from django_backwave.models import Job
from django_backwave.store.database import failpoint
from django_backwave.testing import run_jobs
from django_backwave.testing.messages import MessageRecorder
from tests.app.models import Entry
from tests.support import processes
from tests.support.processes import wait_until
from tests.worker.support import end_lease

FULL_SIZE = bool(os.environ.get("BACKWAVE_TEST_FULL"))
SETTINGS = {"DJANGO_SETTINGS_MODULE": "tests.amqp.settings"}

#: For tests with the broker. They share one node, which some of them stop.
WITH_BROKER = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.slow,
    pytest.mark.xdist_group("rabbitmq"),
]


@job(name="bridge.echo")
def echo(value):
    return value


class Crash(Exception):
    pass


@contextmanager
def crashing_at(point):
    failpoint.arm(point, mock.Mock(side_effect=Crash))
    try:
        yield
    finally:
        failpoint.disarm()


# Sending without a broker.


@pytest.fixture
def broker_errors(monkeypatch):
    """The errors with which `run_jobs()` is answered, by routing key."""
    errors, record = {}, MessageRecorder.send

    def send(self, messages, **options):
        record(self, [each for each in messages if each.routing_key not in errors], **options)
        return [errors.get(each.routing_key) for each in messages]

    monkeypatch.setattr(MessageRecorder, "send", send)
    return errors


def send_pending_messages(**options):
    return [message for run in run_jobs(raise_errors=False, **options) for message in run.messages]


def send_and_get_bodies(**options):
    return [message.body for message in send_pending_messages(**options)]


# Receiving without a broker.


class Delivery(NamedTuple):
    message: Message
    redelivered: bool = False


def make_delivery(number, *, redelivered=False, id=None, **body):
    raw = json.dumps({"number": number, **body}).encode()
    return Delivery(Message(id=f"m{number}" if id is None else id, raw=raw), redelivered)


class PaymentsHandler:
    """A handler of the broker queue "payments". `then` has what it does after its write, by number."""

    def __init__(self):
        self.calls, self.then, self.acked, self.left, self.pauses = [], {}, [], [], []
        self.batch = 1
        self.declare()

    def declare(self, **options):
        def book(message):
            number = message.body["number"]
            self.calls.append(number)
            Entry.objects.using(options.get("using")).create(key=uuid4().hex, value=number)
            self.then.get(number, bool)()

        self.batch = options.pop("batch", self.batch)
        self.handler = on_message("payments", batch=self.batch, **options)(book)

    def handle(self, function):
        """Put another function in the handler's place, behind one that shows nothing of it."""

        def book(message, function=function):
            return function(message)

        book.__qualname__ = self.handler.__qualname__
        on_message("payments", batch=self.batch)(book)

    def applier(self, max_batch_size=receivers.MAX_BATCH):
        receiver = receivers.declared()["payments"]
        return MessageApplier(receiver, max_batch_size=max_batch_size, pause=self.pauses.append)

    def apply(self, *batch, ack=None):
        self.applier().apply(batch, ack=ack or self.acked.extend, leave=self.left.append)

    def fail(self, *numbers):
        self.then |= dict.fromkeys(numbers, mock.Mock(side_effect=ValueError("no such account")))


@pytest.fixture
def payments():
    discovery.discover()  # or the package's other jobs could be forgotten with the handler's
    registered = registry._registry
    with (
        mock.patch.dict(receivers._receivers),
        mock.patch.object(registered, "_builtin", registered._builtin),
    ):
        yield PaymentsHandler()


@pytest.fixture(params=[1, 100], ids=["alone", "batch=100"])
def with_and_without_batch(request, payments):
    payments.declare(batch=request.param)


def recorded_payments(using="default"):
    return [int(value) for value in Entry.objects.using(using).order_by("pk").values_list("value", flat=True)]


# Real processes.


def worker(*arguments, **environment):
    return processes.worker("--poll", "0.1", *arguments, **SETTINGS, **environment)


def command(*arguments, **environment):
    return processes.running_command(*arguments, **SETTINGS, **environment)


def run_command(*arguments, **environment):
    return processes.run_command(*arguments, **SETTINGS, **environment)


@contextmanager
def consumer(*arguments, **environment):
    with command("backwave_consume", *arguments, **environment) as process:
        process.wait_for("action=consuming")
        yield process


def payment_message(number, **body):
    return json.dumps({"number": number, **body}), {"message_id": f"m{number}"}


def end_leases(using="default"):
    """Let the leases of a killed worker lapse now."""
    for row in Job.objects.using(using).filter(state=JobState.RUNNING):
        end_lease(row)


def make_retries_due(using="default"):
    waiting = Job.objects.using(using).filter(state=JobState.READY)
    for row in waiting.filter(attempt__gt=0):
        waiting.filter(pk=row.pk).update(due_at=row.enqueued_at)


def wait_until_done(using="default", **options):
    """Wait until no job is unfinished. Retries don't wait for their time."""

    def is_done():
        make_retries_due(using)
        return not Job.objects.using(using).filter(state__in=UNFINISHED).exists()

    wait_until(
        is_done, what=lambda: list(Job.objects.using(using).filter(state__in=UNFINISHED)[:5]), **options
    )
