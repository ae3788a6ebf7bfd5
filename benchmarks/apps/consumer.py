"""The adapter for `--consumer`. As a script, it consumes: with `backwave_consume`, or by hand with pika."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pika
from django.conf import settings
from django.core.management import execute_from_command_line
from django.db import transaction

from benchmarks.apps import broker_namespace, broker_url
from benchmarks.apps.workloads import connect, prepare
from benchmarks.project.models import Charge
from benchmarks.project.snapshot import hold_snapshot_if_asked
from benchmarks.timestamps import record_run
from django_backwave import rabbitmq_from_url
from django_backwave.amqp import on_message

__all__ = ["connect", "enqueue", "enqueue_many", "prepare"]

#: As `backwave_consume` has it by default.
PREFETCH = 200

#: RabbitMQ deletes the run's queue once it has been unused for this long.
QUEUE_EXPIRY_MILLISECONDS = 120_000


@contextmanager
def open_channel() -> Iterator[Any]:
    """Yield a channel on which the run's queue is declared."""
    with pika.BlockingConnection(pika.URLParameters(broker_url())) as connection:
        channel = connection.channel()
        channel.queue_declare(
            broker_namespace(), durable=True, arguments={"x-expires": QUEUE_EXPIRY_MILLISECONDS}
        )
        yield channel


def enqueue(number: int) -> None:
    """Publish one message."""
    enqueue_many([number])


def enqueue_many(numbers: list[int]) -> None:
    """Publish persistent messages, and wait until the broker has them all."""
    with open_channel() as channel:
        channel.tx_select()
        for number in numbers:
            properties = pika.BasicProperties("application/json", message_id=f"m{number}", delivery_mode=2)
            channel.basic_publish("", broker_namespace(), json.dumps({"number": number}), properties)
        channel.tx_commit()


def book(body: dict[str, int]) -> None:
    """Insert one row."""
    record_run(body["number"])
    Charge.objects.create(account_id=body["number"])


def consume_by_hand() -> None:
    """Give each message a transaction, and then ack it. Duplicates are not recognised."""
    with open_channel() as channel:
        channel.basic_qos(prefetch_count=PREFETCH)
        for method, _, body in channel.consume(broker_namespace()):
            with transaction.atomic():
                book(json.loads(body))
            channel.basic_ack(method.delivery_tag)


def consume_with_backwave(batch: int) -> None:
    """Run `backwave_consume`."""
    settings.BACKWAVE = {"RABBITMQ": rabbitmq_from_url(broker_url())}
    options = {"batch": batch} if batch > 1 else {}
    on_message(broker_namespace(), **options)(lambda message: book(message.body))
    execute_from_command_line(["manage.py", "backwave_consume"])


if __name__ == "__main__":
    hold_snapshot_if_asked()
    if batch_size := int(os.environ["BENCH_BATCH"]):
        consume_with_backwave(batch_size)
    else:
        consume_by_hand()
