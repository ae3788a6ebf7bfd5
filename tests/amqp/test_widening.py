"""A subscription begins with a prefetch of 1. Widening it changes no message's place."""

import logging
import threading
from contextlib import contextmanager
from itertools import count

import pytest

from django_backwave.amqp.broker_settings import configured_broker
from django_backwave.amqp.rabbit.intake import QueueReader
from tests.amqp.support import WITH_BROKER, payment_message
from tests.support.processes import WAIT_TIMEOUT, wait_until

pytestmark = [*WITH_BROKER, pytest.mark.only_on("postgres")]

QUORUM = {"x-queue-type": "quorum"}
SINGLE_ACTIVE = {"x-single-active-consumer": True}

each_kind_of_queue = pytest.mark.parametrize(
    "arguments",
    [{}, QUORUM, SINGLE_ACTIVE, QUORUM | SINGLE_ACTIVE],
    ids=["classic", "quorum", "classic, single active", "quorum, single active"],
)


@pytest.fixture
def start_reader(rabbit, settings):
    settings.BACKWAVE = {"RABBITMQ": rabbit.setting}
    readers = []

    def start():
        readers.append(QueueReader(configured_broker(), ["payments"], prefetch=10, declare=False))
        readers[-1].start()
        return readers[-1]

    yield start
    for reader in readers:
        reader.stop()


def take_and_ack(reader):
    source, [delivery] = reader.take({"payments": 1}, wait=WAIT_TIMEOUT)
    source.ack([delivery])
    return delivery.message.body["number"]


@contextmanager
def publishing_all_the_time(rabbit, *, first):
    stop = threading.Event()

    def publish():
        for number in count(first):
            if stop.wait(0.0002):
                return
            channel.basic_publish("", "payments", payment_message(number)[0])

    with rabbit.channel() as channel:
        thread = threading.Thread(target=publish)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()


@each_kind_of_queue
@pytest.mark.parametrize("backlog", [1, 30])
def test_a_message_that_is_published_meanwhile_overtakes_no_other(rabbit, start_reader, arguments, backlog):
    rabbit.declare("payments", **arguments)
    rabbit.put("payments", map(payment_message, range(backlog)))
    reader = start_reader()
    wait_until(lambda: rabbit.depth("payments") == (backlog - 1, 1))

    with publishing_all_the_time(rabbit, first=backlog):
        numbers = [take_and_ack(reader) for _ in range(100)]

    assert numbers == list(range(100))


@each_kind_of_queue
def test_the_prefetch_is_widened_once_messages_wait(rabbit, start_reader, arguments):
    rabbit.declare("payments", **arguments)
    reader = start_reader()
    rabbit.put("payments", [payment_message(0)])
    assert take_and_ack(reader) == 0

    rabbit.put("payments", map(payment_message, range(1, 30)))
    assert take_and_ack(reader) == 1

    wait_until(lambda: rabbit.depth("payments")[0] == 18)
    assert [take_and_ack(reader) for _ in range(28)] == list(range(2, 30))


@pytest.mark.parametrize("arguments", [SINGLE_ACTIVE, QUORUM | SINGLE_ACTIVE], ids=["classic", "quorum"])
def test_a_standby_consumer_changes_no_messages_place(rabbit, start_reader, arguments, caplog):
    caplog.set_level(logging.INFO, logger="django_backwave")
    rabbit.declare("payments", **arguments)
    rabbit.put("payments", map(payment_message, range(30)))
    readers, numbers = [start_reader(), start_reader()], []
    wait_until(lambda: caplog.text.count("action=consuming") == 2)

    def take_all_that_have_arrived():
        for reader in readers:
            while any(each.arrived for each in reader.subscriptions()) and len(numbers) < 100:
                numbers.append(take_and_ack(reader))
        return len(numbers) == 100

    with publishing_all_the_time(rabbit, first=30):
        wait_until(take_all_that_have_arrived)

    assert numbers == list(range(100))


@pytest.mark.parametrize("arguments", [{}, SINGLE_ACTIVE], ids=["usual", "single active"])
def test_an_auto_delete_queue_stays(rabbit, start_reader, arguments):
    with rabbit.channel() as channel:
        channel.queue_declare("payments", durable=True, auto_delete=True, arguments=arguments)
    rabbit.put("payments", map(payment_message, range(30)))
    reader = start_reader()

    assert [take_and_ack(reader) for _ in range(30)] == list(range(30))


@each_kind_of_queue
@pytest.mark.parametrize("waiting", [0, 5])
def test_a_message_that_stays_unacked_holds_up_no_other(rabbit, start_reader, arguments, waiting):
    rabbit.declare("payments", **arguments)
    rabbit.put("payments", map(payment_message, range(1 + waiting)))
    reader, numbers = start_reader(), []
    source, _ = reader.take({"payments": 1}, wait=WAIT_TIMEOUT)

    source.leave_unacked("too large")
    wait_until(lambda: rabbit.depth("payments")[0] == 0 and reader.subscriptions()[0].arrived)
    rabbit.put("payments", map(payment_message, range(1 + waiting, 8)))
    while 7 not in numbers:
        numbers.append(take_and_ack(reader))

    assert numbers in (list(range(1, 8)), list(range(8))), "a new channel gets that message again"


@each_kind_of_queue
def test_a_stop_while_the_prefetch_is_widened_loses_no_ack(rabbit, start_reader, arguments):
    rabbit.declare("payments", **arguments)
    rabbit.put("payments", map(payment_message, range(5)))
    reader = start_reader()

    take_and_ack(reader)
    reader.cancel()
    reader.stop()

    wait_until(lambda: rabbit.depth("payments") == (4, 0))
