"""The speed of sending, beside pika. `make bridge` prints the figures of the docs."""

import json
import statistics
import time

import pika
import pytest
from django.db.models import Max, Min

from django_backwave.amqp import publish, publish_many, publishing
from django_backwave.models import Attempt, Job
from tests.amqp.support import FULL_SIZE, WITH_BROKER, run_command

pytestmark = [*WITH_BROKER, pytest.mark.only_on("postgres"), pytest.mark.slow]

ROUNDS = 5 if FULL_SIZE else 1
BODY = {"order": 123_456, "item": "lamp", "quantity": 2, "email": "ada@example.com"}


def measure_median_rates(**ways):
    """Run the ways in turn, and return the median of each one's rates."""
    rounds = [{name: way() for name, way in ways.items()} for _ in range(ROUNDS)]
    found = {name: statistics.median(each[name] for each in rounds) for name in ways}
    print("", *(f"{name}: {rate:,.0f} a second" for name, rate in found.items()), sep="\n")
    return found


def publish_with_plain_pika(rabbit, count, in_flight):
    """Publish as we do, persistent and mandatory with confirms, from pika's own loop."""
    unconfirmed, times, body = set(), [], json.dumps(BODY).encode()
    tags = iter(range(1, count + 1))

    def fill(channel):
        while len(unconfirmed) < in_flight and (tag := next(tags, None)):
            properties = pika.BasicProperties("application/json", message_id=f"{tag:040}", delivery_mode=2)
            channel.basic_publish("", "orders", body, properties, mandatory=True)
            unconfirmed.add(tag)
        if not unconfirmed:
            times.append(time.monotonic()), connection.close()

    def opened(channel):
        def confirmed(frame):
            last = frame.method.delivery_tag
            unconfirmed.difference_update(
                [tag for tag in unconfirmed if tag <= last] if frame.method.multiple else [last]
            )
            fill(channel)

        channel.confirm_delivery(confirmed, lambda _: (times.append(time.monotonic()), fill(channel)))

    connection = pika.SelectConnection(
        rabbit.parameters,
        lambda _: connection.channel(on_open_callback=opened),
        on_close_callback=lambda *_: connection.ioloop.stop(),
    )
    connection.ioloop.start(), connection.ioloop.close()
    return count / (times[1] - times[0])


def measure_drain_seconds(slots):
    """Return the seconds from the first handler's start to the last job's end."""
    assert run_command("backwave_worker", "--drain", "--concurrency", str(slots)).code == 0
    times = Attempt.objects.aggregate(first=Min("started_at"), last=Max("finished_at"))
    Job.objects.all().delete()
    return (times["last"] - times["first"]).total_seconds()


def test_publish_many_throughput_is_at_least_half_of_pikas_in_a_full_run(rabbit):
    count, slots, writing = (50_000 if FULL_SIZE else 2_000), 2, []

    def emptied(way, count):
        def measure():
            rabbit.declare("orders")
            rate = way(count)
            assert rabbit.depth("orders")[0] == count
            rabbit.clear()
            return rate

        return measure

    def many(count):
        began = time.monotonic()
        publish_many([("", "orders", BODY)] * count)
        writing.append(count / (time.monotonic() - began))
        return count / measure_drain_seconds(slots)

    def single(count):
        for _ in range(count):
            publish("", "orders", BODY)
        return count / measure_drain_seconds(50)

    rates = measure_median_rates(
        pika=emptied(
            lambda count: publish_with_plain_pika(rabbit, count, slots * publishing.MAX_MESSAGES_PER_JOB),
            count,
        ),
        publish_many=emptied(many, count),
        pika_with_50=emptied(lambda count: publish_with_plain_pika(rabbit, count, 50), count // 10),
        publish=emptied(single, count // 10),
    )
    print(f"the call of publish_many: {statistics.median(writing):,.0f} a second")
    assert not FULL_SIZE or rates["publish_many"] >= 0.5 * rates["pika"]
