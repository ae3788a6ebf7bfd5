"""The kombu transport ``backwave://``. kombu may import it before Django is set up."""

from functools import cache, cached_property, partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import django
from django.apps import apps
from kombu import serialization
from kombu.transport import memory

#: The suffix of the names of the exchanges and queues for remote commands.
_REMOTE_CONTROL_SUFFIX = ".pidbox"


@cache
def _lazy_module(module: str) -> Any:
    """Import a module of this package on first use, because it needs Django's models."""
    return import_module(f"django_backwave.contrib.celery.{module}")


def _call_control_function(function_name: str, *arguments: Any) -> Any:
    return _lazy_module("connection").call_outside_event_loop(
        partial(getattr(_lazy_module("control"), function_name), *arguments)
    )


def _not_supported_error(text: str) -> Exception:
    error: Exception = _lazy_module("control").NotSupported(text)
    return error


class _LazyDeclareResult:
    """The result of ``queue_declare``, which counts the queue's tasks only when the count is read.

    Celery declares a queue before it sends a task, and a COUNT query for each send would be wasteful.
    """

    consumer_count = 0

    def __init__(self, queue: str) -> None:
        self.queue = queue

    @cached_property
    def message_count(self) -> int:
        return int(_call_control_function("count_due_tasks", self.queue))

    def __getitem__(self, index: int | slice) -> Any:
        if index == 0:  # kombu reads this to learn the generated name of an unnamed queue
            return self.queue
        return (self.queue, self.message_count, self.consumer_count)[index]


class Channel(memory.Channel):  # type: ignore[misc]
    """Turns published tasks into jobs. Only the replies to remote commands pass through memory."""

    _has_bindings = False

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **_: Any) -> None:
        """Send a task or carry out a remote command. Events are dropped."""
        headers, kind = message["headers"], (message["content-type"], message["content-encoding"])
        if "task" in headers and "id" in headers:
            properties = {key: each for key, each in message["properties"].items() if key != "delivery_info"}
            for queue in self._route_to_queues(exchange, routing_key):
                _lazy_module("sending").send(
                    _lazy_module("messages").Message(queue, message["body"], *kind, headers, properties)
                )
            _lazy_module("other_brokers").record_sent_task(headers["id"])
        elif exchange.endswith(_REMOTE_CONTROL_SUFFIX):
            self._handle_remote_command(serialization.loads(message["body"], *kind, accept={kind[0]}))
        elif exchange != _lazy_module("project").setting("event_exchange"):
            raise _not_supported_error(
                "backwave:// takes only Celery's tasks of protocol 2. Leave out task_protocol."
            )

    def _route_to_queues(self, exchange: str, routing_key: str) -> list[str]:
        if not exchange:
            return [routing_key]
        # kombu's in-memory bindings exist only in this process, and Celery declares just the queue that it
        # routes to. So declare all of the app's queues once, to find every queue bound to the exchange.
        if not self._has_bindings:
            for queue in list(_lazy_module("project").app().amqp.queues.values()):
                queue(self).declare()
            self._has_bindings = True
        if self.typeof(exchange).type == "fanout":
            raise _not_supported_error(
                f"{exchange!r} is a broadcast, but a job runs on one worker. Use one queue per worker."
            )
        if not (queues := self._lookup(exchange, routing_key)):
            raise _not_supported_error(
                f"No queue is bound to {exchange!r} by {routing_key!r}. Add one to task_queues."
            )
        return sorted(queues)

    def _handle_remote_command(self, command: dict[str, Any]) -> None:
        for reply in _call_control_function("execute_remote_command", command):
            to = command["reply_to"]["exchange"], command["reply_to"]["routing_key"]
            kind, encoding, body = serialization.dumps(
                reply, _lazy_module("project").app().control.mailbox.serializer
            )
            made = self.prepare_message(body, None, kind, encoding, {"ticket": command["ticket"]})
            super().basic_publish(made, *to)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        """Declare a queue, and return a result with its number of due tasks.

        The tasks are counted immediately for a passive declaration, and otherwise only on demand.
        """
        declared = super().queue_declare(queue, **options)
        if passive:
            return declared._replace(message_count=_call_control_function("count_due_tasks", queue))
        return _LazyDeclareResult(declared.queue)

    def queue_purge(self, queue: str, **options: Any) -> Any:
        """Cancel the tasks that wait in a queue. A remote-control queue is purged in memory instead."""
        return (
            super().queue_purge(queue, **options)
            if queue.endswith(_REMOTE_CONTROL_SUFFIX)
            else _call_control_function("purge", queue)
        )

    def basic_consume(self, queue: str, *args: Any, **options: Any) -> Any:
        """Refuse to consume, except from the reply queues of remote commands."""
        if not (queue.endswith(_REMOTE_CONTROL_SUFFIX) and ".reply." in queue):
            raise _not_supported_error(
                "celery worker and Flower can't read backwave://. Start manage.py backwave_worker."
            )
        return super().basic_consume(queue, *args, **options)

    def basic_get(self, queue: str, *args: Any, **options: Any) -> Any:
        """Raise an error, because the inherited method would wrongly report an empty queue."""
        raise _not_supported_error("Only manage.py backwave_worker can take tasks from backwave://.")

    @property
    def client(self) -> SimpleNamespace:
        """Imitates the Redis client, from which projects read a queue's length and its messages."""
        return SimpleNamespace(
            llen=partial(_call_control_function, "count_due_tasks"),
            lindex=partial(_call_control_function, "get_due_message"),
            lrange=lambda queue, first, last: _call_control_function("list_due_messages", queue)[
                first : last + 1 or None
            ],
        )


class Transport(memory.Transport):  # type: ignore[misc]
    """The transport for ``backwave://``. It needs no connection of its own."""

    Channel = Channel
    driver_type = driver_name = "backwave"
    polling_interval = 0.05
    default_connection_params: dict[str, Any] = {}  # otherwise kombu warns of a missing host

    def establish_connection(self) -> Any:
        """Set up Django first, because ``celery inspect``, ``call`` and ``purge`` don't."""
        if not (apps.ready or apps.loading):
            django.setup()
        return super().establish_connection()
