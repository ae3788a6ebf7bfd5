"""Commits the mark of a task's start before the task runs. ``store/running/celery_marks.py`` says what the marks mean."""

import threading
from functools import partial

from django.db import connections

from django_backwave.client.context import JobContext
from django_backwave.contrib.celery import connection
from django_backwave.core.work import AttemptKey
from django_backwave.store.running import celery_marks as store
from django_backwave.worker.database import session_changes


class _Thread(threading.local):
    succeeded: AttemptKey | None = None


_thread = _Thread()


@session_changes.ours()
def mark(context: JobContext) -> bool:
    """Return whether the task may start: not if its lease is lost, or its cancel was requested."""
    key, using = context._claimed.key, context.database
    start = partial(store.start, key, after=_thread.succeeded, worker=context._worker, using=using)
    database = connections[using]
    if database.in_atomic_block and database.vendor != "sqlite":  # an AROUND hook has opened a transaction
        return connection.by_sender(start)
    return start()


def note_success(context: JobContext) -> None:
    """Have the next marks name this attempt, which needs nothing more than its outcome written."""
    _thread.succeeded = context._claimed.key
