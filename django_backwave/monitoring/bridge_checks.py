"""The doctor's checks of RabbitMQ and of the outboxes. Each runs only if the project uses the feature."""

from collections.abc import Iterator
from contextlib import suppress

from django.core.exceptions import ImproperlyConfigured
from django.db import DatabaseError

from django_backwave import conf
from django_backwave.amqp.broker_settings import configured
from django_backwave.amqp.receivers import declared
from django_backwave.core.bridge import INBOX, MESSAGES, QUEUES
from django_backwave.exceptions import BrokerUnavailable
from django_backwave.monitoring.doctor_checks import Limits, Result, Severity
from django_backwave.monitoring.doctor_checks.results import counted
from django_backwave.monitoring.reads.metrics import Figures
from django_backwave.store.common.pending_jobs import ready_jobs
from django_backwave.store.database.aliases import watched
from django_backwave.store.database.timeouts import time_limit


def examine_bridge(limits: Limits) -> Iterator[Result]:
    """Yield the results of the checks ``rabbitmq``, ``broker-queues`` and ``bridge-workers``."""
    has_broker = conf.value("RABBITMQ") is not None
    if has_broker:
        yield from _of_the_broker()
    if has_broker or len(watched()) > 1:
        yield _of_the_workers(limits, has_broker=has_broker)


def _of_the_broker() -> Iterator[Result]:
    try:
        from django_backwave.amqp.rabbit.queue_inspection import STREAM_LOSES, STREAM_REMEDY, survey

        depths = survey(broker, declared()) if (broker := configured()) else {}
    except (BrokerUnavailable, ImportError, ImproperlyConfigured) as error:
        remedy = "Run manage.py check, and make sure that RabbitMQ is up. Messages wait until it is back."
        yield _result("rabbitmq", Severity.WARNING, f"cannot be used: {str(error).rstrip('.')}.", remedy)
        return
    yield _result("rabbitmq", Severity.OK, f"{broker} accepts the login.")
    for queue in (queue for queue, depth in depths.items() if depth and depth.is_stream):
        yield _result("broker-queues", Severity.WARNING, f"{queue}: {STREAM_LOSES}.", f"{STREAM_REMEDY}.")
    summaries = [
        f"{queue}: {counted(depth.messages, 'message')}, {counted(depth.consumers, 'consumer')}."
        if depth
        else f"{queue}: missing."
        for queue, depth in depths.items()
    ]
    if not all(depth and depth.consumers for depth in depths.values()):
        remedy = "Start manage.py backwave_consume, with --declare for a missing broker queue."
        yield _result("broker-queues", Severity.WARNING, " ".join(summaries), remedy)
    elif summaries:
        yield _result("broker-queues", Severity.OK, " ".join(summaries))


def _of_the_workers(limits: Limits, *, has_broker: bool) -> Result:
    needed = {using: set[str]() for using in watched()}
    if has_broker:
        needed[conf.jobs_database()].add(MESSAGES)
        for receiver in declared().values():
            needed.setdefault(receiver.database, set()).add(INBOX)
    commands = []
    for using, queues in needed.items():
        with suppress(DatabaseError), time_limit(limits.timeout, using):  # the tables may be missing there
            queues |= {queue for queue in QUEUES if ready_jobs(using).filter(queue=queue).exists()}
            if unserved := Figures(using).without_workers(queues):
                option = "--shard" if using in conf.shards() else "--database"
                commands.append(f"{option} {using} --queue {','.join(unserved)}")
    if not commands:
        return _result("bridge-workers", Severity.OK, "nothing found")
    text = f"no live worker serves {'; '.join(commands)}."
    return _result("bridge-workers", Severity.WARNING, text, "Start backwave_worker with these options.")


def _result(check: str, severity: Severity, text: str, remedy: str = "") -> Result:
    return Result(check=check, severity=severity, text=text, remedy=remedy)
