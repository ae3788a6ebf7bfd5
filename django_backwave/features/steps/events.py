"""``send_event()``: gives a value to a job that waits for it, or that will."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from uuid import UUID

from asgiref.sync import sync_to_async

from django_backwave.client import discovery, placement, registry
from django_backwave.client.jobs import BackWaveTask
from django_backwave.client.options import AnyJob, database_alias
from django_backwave.client.payload import check_key, check_step_word, encode_event, shown
from django_backwave.core.states import UNFINISHED
from django_backwave.core.steps import MOST_EVENTS
from django_backwave.exceptions import ForeignTransaction, InvalidEvent, InvalidJob
from django_backwave.logs import get_logger, quoted
from django_backwave.store.database.transactions import will_write

if TYPE_CHECKING:
    from django_backwave.models import Job

logger = get_logger("jobs")


def send_event(
    job: BackWaveTask | AnyJob,
    name: str,
    value: Any = None,
    *,
    key: str | None = None,
    using: str | None = None,
) -> bool:
    """Send an event to a job, in the caller's transaction. The job gets it from ``context.receive()``.

    Returns whether the job is unfinished. One that has ended keeps the event for a requeue. One that this
    transaction can't see gets nothing, and that is no error. Raises InvalidEvent or ForeignTransaction before
    any write.

    Args:
        job: A result, a handle or an id. With ``key``, the decorated function.
        name: A word from the job's ``steps``.
        value: What ``receive()`` returns. It is stored as JSON, as an output is.
        key: The job's key, such as ``"order:7"``.
        using: The database alias. Default: the job's shard, or where an enqueue would go.

    Example:
        >>> @job(takes_context=True, key="order:{order_id}", steps=["approved"])
        ... def fulfil(context, order_id):
        ...     return context.receive("approved", timeout=3600)
        >>> result = fulfil.enqueue(7)
        >>> send_event(fulfil, "approved", "ana", key="order:7")
        True
        >>> run_jobs()[-1].result.output
        'ana'
    """
    from django_backwave.features.steps.store import events  # this module may load before the models
    from django_backwave.store import enqueue  # this module may load before the models

    try:
        name = check_step_word(name, "The name in send_event()")
        using, text = database_alias(using, "using of send_event()"), encode_event(value)
        key = None if key is None else check_key(key, "key of send_event()")
    except InvalidJob as error:
        raise InvalidEvent(str(error)) from None
    using = using or (_database_of(job) if key is None else _database_of_key(job))
    try:
        enqueue.refuse_foreign_transaction(using)
    except ForeignTransaction:
        raise ForeignTransaction(
            f"A transaction is open on another database than {using!r}, so the event would be committed even "
            "if yours rolls back. Enqueue a job with using(outbox=...) that calls send_event(), or open "
            f"transaction.atomic(using={using!r}) as well."
        ) from None
    will_write(using)
    row = _by_id(job, name, using) if key is None else _by_key(job, key, name, using)
    if row is None:
        target = quoted(key or str(getattr(job, "id", job)))
        logger.warning("action=event_not_sent event=%s to=%s: there is no such job", quoted(name), target)
        return False
    if events.of(row.pk, using).count() >= MOST_EVENTS:
        raise InvalidEvent(
            f"The job {row.pk} has {MOST_EVENTS:,} events that it has not received, and can't keep more. "
            "Store such data in a table of your own, and send one event for it."
        )
    events.send(row.pk, name, text, using=using)
    return row.state in UNFINISHED


async def asend_event(
    job: BackWaveTask | AnyJob,
    name: str,
    value: Any = None,
    *,
    key: str | None = None,
    using: str | None = None,
) -> bool:
    """The async version of ``send_event``."""
    return await sync_to_async(send_event)(job, name, value, key=key, using=using)


def _by_key(task: object, key: str, name: str, using: str) -> Job | None:
    from django_backwave.store.reads import generations

    if not isinstance(task, BackWaveTask):
        raise InvalidEvent(f"With key=, send_event() takes the function that has @job, got {shown(task)}.")
    _check_declared(task, name)
    # An older generation may have been requeued, and then that is the one that waits.
    row = generations.unfinished(task.queue_name, key, using=using)
    row = row or next(iter(generations.listed(task.queue_name, key, limit=1, using=using)), None)
    return row if row is not None and row.name in (task.job_name, *task.aliases) else None


def _database_of(job: object) -> str:
    return placement.of_job(_id_of(job), getattr(job, "database", None)) or placement.for_write()


def _database_of_key(task: object) -> str:
    if isinstance(task, BackWaveTask) and task.database is not None:
        return placement.for_enqueue(task)
    return placement.for_name("send_event() with a key")


def _id_of(job: object) -> UUID:
    try:
        return UUID(str(getattr(job, "id", job)).strip())
    except ValueError:
        raise InvalidEvent(
            f"send_event() takes a job's result, handle or id, got {shown(job)}. To find a job by its key, "
            'write send_event(fulfil, "approved", key="order:7").'
        ) from None


def _by_id(job: object, name: str, using: str) -> Job | None:
    from django_backwave.store.reads import generations, outbox

    job_id = _id_of(job)
    found = generations.states_of([job_id], using=using)
    found = found or generations.states_of([outbox.led_to(job_id, using=using)], using=using)
    for row in found.values():
        discovery.discover_if_possible()
        if (task := registry.resolve(row.name)) is not None:
            _check_declared(task, name)
        return row
    return None


def _check_declared(task: BackWaveTask, name: str) -> None:
    if name not in task.steps:
        raise InvalidEvent(
            f"{task.module_path} would never receive {name!r}: it has steps={list(task.steps)}. Send one of "
            "those words, or add this one."
        )
