"""Checks of the bridge to RabbitMQ."""

from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from typing import Any

from django.core.checks import CheckMessage, Error, Warning
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS

from django_backwave import conf
from django_backwave.amqp.broker import configured, empty_keys
from django_backwave.checks import declared
from django_backwave.client import registry
from django_backwave.core.bridge import MESSAGES


def check_rabbitmq(**_: Any) -> list[CheckMessage]:
    """Report a setting that can't be used (E009) or has empty values (W014), and a missing pika (E010)."""
    with suppress(ImproperlyConfigured):  # check_settings reports a BACKWAVE that is no dict
        return [] if conf.value("RABBITMQ") is None else list(_of_the_setting())
    return []


def _of_the_setting() -> Iterator[CheckMessage]:
    try:
        broker = configured()
    except ImproperlyConfigured as error:
        yield Error(str(error), hint="docs/rabbitmq.md lists the keys.", id="django_backwave.E009")
    else:
        for key, default in empty_keys(broker).items() if broker else ():
            yield Warning(
                f"BACKWAVE['RABBITMQ'][{key!r}] is empty, so it is taken to be {default!r}.",
                hint="Set the environment variable that it comes from. For the default, leave the key out.",
                id="django_backwave.W014",
            )
    if find_spec("pika") is None:
        yield Error(
            "BACKWAVE['RABBITMQ'] is set, but pika is not installed.",
            hint="Install django-backwave's extra [rabbitmq].",
            id="django_backwave.E010",
        )


def misfits() -> Iterator[CheckMessage]:
    """Yield the discovered jobs and handlers that don't fit the settings (W010 to W012)."""
    has_broker = conf.value("RABBITMQ") is not None
    for task in (task for task in registry.tasks() if has_broker and task.queue_name == MESSAGES):
        yield Warning(
            f"The job {task.job_name!r} is in the queue {MESSAGES!r}, which stops while RabbitMQ is away.",
            hint="Give it another queue_name.",
            id="django_backwave.W011",
        )
    for queue, receiver in declared.receivers().items():
        if not has_broker:
            yield Warning(
                f"The broker queue {queue!r} has a handler, but BACKWAVE['RABBITMQ'] is not set.",
                hint="Set it. If this process needs no broker, silence this check.",
                id="django_backwave.W010",
            )
        if receiver.using is None and receiver.database != DEFAULT_DB_ALIAS:
            yield Warning(
                f"The messages of {queue!r} are remembered in the jobs' database, {receiver.database!r}. "
                "What their handler writes elsewhere may happen twice, or be lost.",
                hint=f'Name the database that it writes to: @on_message("{queue}", using="default").',
                id="django_backwave.W012",
            )
