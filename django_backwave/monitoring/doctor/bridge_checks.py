"""The doctor's checks of RabbitMQ and of the outboxes. Each runs only if the project uses the feature."""

from collections.abc import Iterator
from contextlib import suppress

from django.core.exceptions import ImproperlyConfigured
from django.db import DatabaseError

from django_backwave import conf
from django_backwave.amqp.broker_settings import configured_broker
from django_backwave.amqp.receivers import declared
from django_backwave.core.bridge import INBOX, MESSAGES, QUEUES
from django_backwave.exceptions import BrokerUnavailable
from django_backwave.monitoring.doctor import CheckLimits, CheckResult, Severity
from django_backwave.monitoring.doctor.results import format_count
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.store.common.pending_jobs import ready_jobs
from django_backwave.store.database.aliases import aliases_with_jobs
from django_backwave.store.database.timeouts import time_limit


def check_rabbitmq_and_outboxes(limits: CheckLimits) -> Iterator[CheckResult]:
    """Yield the results of the checks ``rabbitmq``, ``broker-queues`` and ``bridge-workers``."""
    has_broker = conf.value("RABBITMQ") is not None
    if has_broker:
        yield from _check_broker()
    if has_broker or len(aliases_with_jobs()) > 1:
        yield _check_message_queues_served(limits, has_broker=has_broker)


def _check_broker() -> Iterator[CheckResult]:
    try:
        from django_backwave.amqp.rabbit.queue_inspection import STREAM_PROBLEM, STREAM_REMEDY, inspect_queues

        depths = inspect_queues(broker, declared()) if (broker := configured_broker()) else {}
    except (BrokerUnavailable, ImportError, ImproperlyConfigured) as error:
        remedy = "Run manage.py check, and make sure that RabbitMQ is up. Messages wait until it is back."
        yield _make_result("rabbitmq", Severity.WARNING, f"cannot be used: {str(error).rstrip('.')}.", remedy)
        return
    yield _make_result("rabbitmq", Severity.OK, f"{broker} accepts the login.")
    for queue in (queue for queue, depth in depths.items() if depth and depth.is_stream):
        yield _make_result(
            "broker-queues", Severity.WARNING, f"{queue}: {STREAM_PROBLEM}.", f"{STREAM_REMEDY}."
        )
    summaries = [
        f"{queue}: {format_count(depth.messages, 'message')}, {format_count(depth.consumers, 'consumer')}."
        if depth
        else f"{queue}: missing."
        for queue, depth in depths.items()
    ]
    if not all(depth and depth.consumers for depth in depths.values()):
        remedy = "Start manage.py backwave_consume, with --declare for a missing broker queue."
        yield _make_result("broker-queues", Severity.WARNING, " ".join(summaries), remedy)
    elif summaries:
        yield _make_result("broker-queues", Severity.OK, " ".join(summaries))


def _check_message_queues_served(limits: CheckLimits, *, has_broker: bool) -> CheckResult:
    needed = {using: set[str]() for using in aliases_with_jobs()}
    if has_broker:
        needed[conf.jobs_database()].add(MESSAGES)
        for receiver in declared().values():
            needed.setdefault(receiver.database, set()).add(INBOX)
    commands = []
    for using, queues in needed.items():
        with suppress(DatabaseError), time_limit(limits.timeout, using):  # the tables may be missing there
            queues |= {queue for queue in QUEUES if ready_jobs(using).filter(queue=queue).exists()}
            metrics = Metrics(using)
            if (unserved := metrics.queues_without_workers(queues)) and not metrics.is_between_workers:
                option = "--shard" if using in conf.shards() else "--database"
                commands.append(f"{option} {using} --queue {','.join(unserved)}")
    if not commands:
        return _make_result("bridge-workers", Severity.OK, "nothing found")
    text = f"no live worker serves {'; '.join(commands)}."
    return _make_result("bridge-workers", Severity.WARNING, text, "Start backwave_worker with these options.")


def _make_result(check: str, severity: Severity, text: str, remedy: str = "") -> CheckResult:
    return CheckResult(check=check, severity=severity, text=text, remedy=remedy)
