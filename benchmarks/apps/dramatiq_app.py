"""dramatiq on RabbitMQ or Redis, started by its own command; nothing but its default middleware."""

from __future__ import annotations

import dramatiq
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from dramatiq.brokers.redis import RedisBroker

from benchmarks.apps import broker_namespace, broker_url, orm_job
from benchmarks.timestamps import record_run

QUEUE = broker_namespace()
if broker_url().startswith("redis"):
    broker: dramatiq.Broker = RedisBroker(url=broker_url(), namespace=broker_namespace())
else:
    broker = RabbitmqBroker(url=broker_url())
dramatiq.set_broker(broker)


@dramatiq.actor(queue_name=QUEUE)
def noop(number: int) -> None:
    """Record that the job ran."""
    if orm_job.ENABLED:
        orm_job.increment_balance(number)
    record_run(number)


def enqueue(number: int) -> None:
    """Enqueue one job."""
    noop.send(number)


def disconnect() -> None:
    """Disconnect."""
    broker.close()


def clean() -> None:
    """Remove the queues, which RabbitMQ would keep, and the keys in Redis."""
    if isinstance(broker, RedisBroker):
        for key in broker.client.scan_iter(f"{broker_namespace()}*"):
            broker.client.delete(key)
        return
    for suffix in ("", ".DQ", ".XQ"):
        broker.channel.queue_delete(QUEUE + suffix)
