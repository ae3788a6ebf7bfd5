"""``@on_message``: the handler of a broker queue, and the job that a message becomes if it fails."""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, replace
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction
from typing import Any
from uuid import UUID

from django_backwave import conf
from django_backwave.amqp.incoming import Message
from django_backwave.amqp.outbound import SHORT
from django_backwave.client import options, registry
from django_backwave.client.builtin import builtin, new_job
from django_backwave.client.context import JobContext
from django_backwave.client.inbox import id_as_text
from django_backwave.client.jobs import BackWaveTask
from django_backwave.client.payload import checked_word, shown
from django_backwave.core.bridge import BROKER_QUEUE_LENGTH, INBOX, RECEIVE, received_id
from django_backwave.core.keys import Intent, OnConflict, Window
from django_backwave.core.policy import Backoff
from django_backwave.core.work import NewJob
from django_backwave.exceptions import DuplicateJobName, InvalidJob, MissingMessageId
from django_backwave.store import inbox

type Handler = Callable[[Message], object]
type IdOf = Callable[[Message], str | int | UUID | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Receiver:
    """A broker queue with its handler."""

    queue: str
    handler: Handler
    message_id: IdOf | None
    using: str | None
    task: BackWaveTask

    @property
    def database(self) -> str:
        """The alias in which messages are remembered, applied and handed over."""
        return self.using or conf.jobs_database()

    def id_of(self, message: Message) -> str:
        """Return the id by which copies are recognised. Raises MissingMessageId."""
        id = self.message_id(_fresh(message)) if self.message_id else message.id
        if id is None or not str(id).strip():
            raise MissingMessageId(
                "no message id, so copies can't be recognised. Give @on_message(message_id=…) a function "
                "that returns one, deploy, and requeue."
            )
        return id_as_text(id, f"The message_id of the broker queue {self.queue!r}")

    def received_id(self, id: str) -> UUID:
        """Return the id of the row that remembers a message."""
        return received_id(self.queue, id)

    def handle(self, message: Message, id: str) -> None:
        """Call the handler."""
        self.handler(replace(_fresh(message), id=id))

    def job_of(self, message: Message, id: str | None) -> NewJob:
        """Return the job that takes over a message. Its key keeps copies away."""
        window = conf.seconds_or_none("KEEP_RECEIVED") or Window.FOREVER
        names = frozenset([self.task.job_name])
        intent = Intent(self.received_id(id).hex, OnConflict.NEW_GENERATION, window, names) if id else None
        return new_job(self.task, message.stored(), intent=intent)


def _fresh(message: Message) -> Message:
    """Return a copy: a handler may change what it gets, and be called again after a rollback."""
    return replace(message, headers=deepcopy(message.headers) if message.headers else {})


_receivers: dict[str, Receiver] = {}


def declared() -> dict[str, Receiver]:
    """Return the receivers by their broker queues."""
    return dict(sorted(_receivers.items()))


def on_message[Function: Handler](
    queue: str,
    *,
    using: str | None = None,
    message_id: IdOf | None = None,
    max_attempts: int = 10,
    backoff: Backoff = Backoff(),  # noqa: B008 - it is frozen
) -> Callable[[Function], Function]:
    """Make a function the handler of a broker queue. What it writes to ``using`` happens once (G17).

    ``message_id`` returns a message's id, in place of the sender's. ``max_attempts`` and ``backoff`` are for
    the job that a failed message becomes.
    """
    remedy = 'Write @on_message("payments").'
    checked_word(queue, "The broker queue of @on_message", BROKER_QUEUE_LENGTH, remedy)
    where = f"@on_message({queue!r})"
    if queue != queue.strip() or len(queue.encode()) > SHORT:
        raise InvalidJob(f"{where} needs a name without outer spaces, of at most {SHORT} bytes.")
    if not isinstance(backoff, Backoff):
        raise InvalidJob(f"backoff of {where} must be a Backoff, got {shown(backoff)}.")
    given = options.checked({"max_attempts": max_attempts, "backoff": backoff}, where)
    options.database_alias(using, f"using of {where}")
    if message_id is not None:
        _check_function(message_id, f"message_id of {where}")

    def define(handler: Function) -> Function:
        _check_function(handler, f"The handler of {where}")
        if (known := _receivers.get(queue)) and _path(known.handler) != _path(handler):
            raise DuplicateJobName(
                f"The broker queue {queue!r} has two handlers, {_path(known.handler)} and {_path(handler)}. "
                "Keep one, and let it call both functions."
            )
        task = builtin(RECEIVE + queue, INBOX, atomic=True, **given)(_receiving(queue))
        _receivers[queue] = Receiver(
            queue=queue, handler=handler, message_id=message_id, using=using, task=task
        )
        return handler

    return define


def _receiving(queue: str) -> Callable[[JobContext, dict[str, Any]], str]:
    def receive(context: JobContext, stored: dict[str, Any]) -> str:
        receiver, message = _receivers[queue], Message.from_stored(stored)
        id = receiver.id_of(message)
        if not inbox.remember([receiver.received_id(id)], using=context.database):
            return "a copy"
        receiver.handle(message, id)
        return "applied"

    receive.__module__, _, receive.__qualname__ = (RECEIVE + queue).partition(".")
    return receive


def _check_function(function: Any, what: str) -> None:
    kinds = (iscoroutinefunction, isgeneratorfunction, isasyncgenfunction)
    try:
        registry.signature_of(function).bind(None)
    except (TypeError, ValueError):
        pass
    else:
        if not any(kind(function) for kind in kinds):
            return
    raise InvalidJob(
        f"{what} must be a plain function that takes the message, got {shown(function)}. For slow or async "
        "work, let it enqueue a job."
    )


def _path(function: Any) -> str:
    return f"{function.__module__}.{getattr(function, '__qualname__', function)}"
