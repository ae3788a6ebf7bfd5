"""Commits the mark of a task's start before the task runs. ``store/celery.py`` says what the marks mean."""

import threading
from functools import partial
from typing import Any

from django.db import connections

from django_backwave.client.context import JobContext
from django_backwave.contrib.celery import connection
from django_backwave.core.celery import SCHEMA
from django_backwave.core.work import AttemptKey
from django_backwave.store import celery as store


class _Thread(threading.local):
    succeeded: tuple[AttemptKey, ...] = ()  # the last two, because two starts may share a commit
    marked: AttemptKey | None = None  # the attempt whose start was committed with the one before


_thread = _Thread()


def mark(context: JobContext) -> bool:
    """Return whether the task may start: not if its lease is lost, or its cancel was requested."""
    key, follower, using = context._claimed.key, context._notes.follower, context.database
    if key == _thread.marked:
        _thread.marked = None
        return True
    given: dict[str, Any] = {"after": _thread.succeeded, "worker": context._worker, "using": using}
    start, database = partial(store.start, key, **given), connections[using]
    if database.in_atomic_block and database.vendor != "sqlite":  # an AROUND hook has opened a transaction
        return connection.by_sender(start)
    if follower and follower.schema == SCHEMA and store.start_two(key, follower.key, **given):
        _thread.marked = follower.key
        return True
    return start()


def note_success(context: JobContext) -> None:
    """Have the next marks name this attempt, which needs nothing more than its outcome written."""
    _thread.succeeded = (*_thread.succeeded[-1:], context._claimed.key)
