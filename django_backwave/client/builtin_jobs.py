"""Defines and enqueues BackWave's built-in jobs, such as the delivery of an outbox's jobs.

Their queues need not be listed in TASKS, and they can be written to any database.
"""

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any

from django_backwave.base.ids import new_id
from django_backwave.client import hooks, registry
from django_backwave.client.backend_lookup import DEFAULT_BACKEND
from django_backwave.client.jobs import BackWaveTask
from django_backwave.client.prepared import to_prepared_enqueue
from django_backwave.client.receipts import EnqueueTracker
from django_backwave.core.text.jsontext import encode_json
from django_backwave.core.work import NewJob
from django_backwave.store.enqueue import enqueue


def builtin_job(name: str, queue: str, **options: Any) -> Callable[[Callable[..., Any]], BackWaveTask]:
    """Return a decorator that defines a built-in job. The handler gets a ``JobContext`` as first argument.

    Unlike with ``@job``, the options are neither validated nor converted.
    """

    def define(function: Callable[..., Any]) -> BackWaveTask:
        task = BackWaveTask.unchecked(
            func=function,
            job_name=name,
            queue_name=queue,
            backend=DEFAULT_BACKEND,
            takes_context=True,
            **options,
        )
        registry.register_builtin(task)
        return task

    return define


def new_job(task: BackWaveTask, argument: Any, **fields: Any) -> NewJob:
    """Build an unsaved job whose handler gets one argument. The size limit MAX_PAYLOAD is not checked.

    Unless ``fields`` has ``headers``, the project's ``ON_ENQUEUE`` hooks supply them.
    """
    if "headers" not in fields:
        fields["headers"] = hooks.headers_for(task)
    payload = encode_json({"args": [argument], "kwargs": {}})
    return NewJob(**{"id": new_id(), "payload": payload, **task.shared_fields(), **fields})


def track_pending_insert(jobs: Sequence[NewJob], tracker: EnqueueTracker, *, using: str) -> None:
    """Tell the tracker which jobs are about to be inserted, so it can report them if the connection drops."""
    tracker.before_send(
        using, lambda: [to_prepared_enqueue(job, DEFAULT_BACKEND, database=using) for job in jobs]
    )


def insert(jobs: Sequence[NewJob], tracker: EnqueueTracker, *, using: str) -> datetime:
    """Insert jobs in the caller's transaction on a database, and return the time of the enqueue."""
    track_pending_insert(jobs, tracker, using=using)
    if len(jobs) == 1:
        return enqueue.insert_one(jobs[0], using=using)
    return enqueue.insert_many(jobs, using=using)
