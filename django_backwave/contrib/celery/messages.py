"""A task's message, as a job stores it and as Celery's worker would receive it."""

from base64 import b64decode, b64encode
from datetime import UTC, datetime
from functools import cache
from typing import Any, NamedTuple, Self

import kombu
from celery import Task, states
from celery.utils.imports import symbol_by_name
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu.utils import json

from django_backwave.contrib.celery import project
from django_backwave.core.bounds import TAG_VALUE_LENGTH
from django_backwave.core.celery import SENDER_HEADER
from django_backwave.core.text.jsontext import decode_json
from django_backwave.core.text.storable_text import to_storable_text
from django_backwave.models import Job

#: Prefixes of the headers that differ in each retry, and don't affect the work to be done.
_VOLATILE_HEADER_PREFIXES = (
    *("retries", "eta", "argsrepr", "kwargsrepr", "origin", "parent_id", "root_id", "headers"),
    *("baggage", "trace", "sentry-", "x-datadog-"),
    SENDER_HEADER,
)


class Message(NamedTuple):
    """A task message in Celery's protocol version 2. ``body`` is still in its serialized form."""

    queue: str
    body: str | bytes
    content_type: str
    content_encoding: str
    headers: dict[str, Any]
    properties: dict[str, Any]

    def dumps(self) -> str:
        """Serialize everything except the queue as one JSON string, which can safely contain NUL and NaN."""
        body = (
            {"body": self.body} if isinstance(self.body, str) else {"base64": b64encode(self.body).decode()}
        )
        kind = [self.content_type, self.content_encoding]
        return str(json.dumps({"headers": self.headers, "properties": self.properties, "type": kind, **body}))

    @classmethod
    def loads(cls, text: str, *, name: str, queue: str) -> Self:
        """Parse the output of ``dumps``.

        ``name`` and ``queue`` come from the job's row, and become the message's task name and queue.
        """
        # kombu's decoder is slower, and only needed for values that kombu has tagged, such as dates.
        stored = json.loads(text) if "__type__" in text else decode_json(text)
        body = b64decode(stored["base64"]) if "base64" in stored else stored["body"]
        kind, encoding = stored["type"]
        return cls(queue, body, kind, encoding, stored["headers"] | {"task": name}, stored["properties"])

    @classmethod
    def from_job(cls, job: Job) -> Self:
        """Return the message in a job's row."""
        return cls.loads(job.payload["kwargs"]["message"], name=job.name, queue=job.queue)

    @property
    def id(self) -> str:
        """The task's id."""
        return str(self.headers["id"])

    @property
    def name(self) -> str:
        """The task's name."""
        return str(self.headers["task"])

    def parse_datetime_header(self, header: str) -> datetime | None:
        """Parse the header ``eta`` or ``expires`` as a datetime in UTC. Return None if it isn't set."""
        if not (given := self.headers.get(header)):
            return None
        aware: datetime = maybe_make_aware(maybe_iso8601(given), project.app().timezone)
        return aware.astimezone(UTC)

    def expiry_after_requeue(self, requeued_at: datetime | None) -> datetime | None:
        """Return the expiry that is in force. A requeue removes an expiry that has passed by then."""
        expiry = self.parse_datetime_header("expires")
        return None if expiry and requeued_at and expiry <= requeued_at else expiry

    def is_same_work_as(self, other: Self) -> bool:
        """Whether two messages have the same queue, body, priority and headers, apart from retry metadata."""
        return self._comparison_key() == other._comparison_key()

    def _comparison_key(self) -> tuple[Any, ...]:
        headers = {
            key: each
            for key, each in self.headers.items()
            if each and not key.startswith(_VOLATILE_HEADER_PREFIXES)
        }
        return (
            self.queue,
            self.body,
            self.properties.get("priority") or 0,
            json.dumps(headers, sort_keys=True),
        )

    def to_kombu_message(self, accept: Any, *, redelivered: bool = False) -> Any:
        """Return the message as kombu delivers it to a consumer that accepts these content types."""
        return kombu.Message(
            self.body,
            content_type=self.content_type,
            content_encoding=self.content_encoding,
            headers=self.headers,
            properties=self.properties,
            delivery_info={"exchange": "", "routing_key": self.queue, "redelivered": redelivered},
            accept=accept,
        )

    def request(
        self, task: Any = None, *, redelivered: bool = False, requeued: bool = False, **callbacks: Any
    ) -> Any:
        """Return the task's ``Request``. Raises if ``accept_content`` refuses the body."""
        task = task or project.app().tasks.get(self.name) or _placeholder_task(project.app())
        app = task.app
        received = self.to_kombu_message(project.accepted_content_types(app), redelivered=redelivered)
        links = received.payload[2] or {}
        if requeued:
            _detach_from_chord(self.id, links, task.backend)
        kind = _request_class(task.Request)
        request = kind(received, app=app, task=task, hostname=project.hostname(), **callbacks)
        request.request_dict.update(links, is_eager=False)
        return request


_request_class = cache(symbol_by_name)


@cache
def _placeholder_task(app: Any) -> Any:
    """Return a stand-in for tasks that this process doesn't have, so that their results can be stored too."""
    kind = type("Unknown", (Task,), {"name": "backwave.unknown"})
    kind.bind(app)  # type: ignore[attr-defined]
    return kind()


def _detach_from_chord(task_id: str, links: dict[str, Any], backend: Any) -> None:
    """Remove chord references from a requeued task's ``links`` where the chord has already counted the task.

    A chord that counted a member twice would run its callback too early. The later tasks of the task's chain
    are checked too, because the earlier failure also failed them, and the last may be the chord's member.
    """
    if links.get("chord") and project.result_state(backend, task_id) != states.PENDING:
        links["chord"] = None
    steps = list(links.get("chain") or ())
    for step in steps:
        if step.get("subtask_type") == "chord" and (body := step["kwargs"].get("body")):
            steps.append(body)  # a nested chord ends with its callback, so check the callback too
        options = step["options"]
        member = options.get("chord") and options.get("task_id")
        if member and project.result_state(backend, member) == states.FAILURE:
            del options["chord"]


def decode_stored_body(text: str) -> Any:
    """Return a stored message's args, kwargs and links. Raises if ``accept_content`` refuses the body."""
    message = Message.loads(text, name="", queue="")
    return message.to_kombu_message(project.accepted_content_types(project.app())).payload


def task_id_tag(task_id: object) -> str:
    """Return a task's id as the value of its job's tag."""
    return to_storable_text(str(task_id))[:TAG_VALUE_LENGTH]


def read_stored_expiry(payload: str, requeued_at: datetime | None) -> datetime | None:
    """Return the expiry that is in force for the task in a job's stored payload, if it has one."""
    try:
        message = Message.loads(decode_json(payload)["kwargs"]["message"], name="", queue="")
        return message.expiry_after_requeue(requeued_at)
    except LookupError, TypeError, ValueError:  # a worker reports the damaged message
        return None
