"""Commits a mark for a task's start before the task runs. See ``store/running/celery_marks.py``."""

import threading
from functools import partial

from django.db import connections

from django_backwave.client.context import JobContext
from django_backwave.contrib.celery import connection
from django_backwave.core.work import AttemptKey
from django_backwave.store.running import celery_marks as store
from django_backwave.worker.database import session_changes


class _ThreadState(threading.local):
    succeeded: AttemptKey | None = None


_thread_state = _ThreadState()


@session_changes.untracked()
def mark_start(context: JobContext) -> bool:
    """Write the start mark. Return False, and so forbid the start, after a lost lease or a cancel request."""
    key, using = context._claimed.key, context.database
    start = partial(
        store.mark_started, key, after=_thread_state.succeeded, worker=context._worker, using=using
    )
    database = connections[using]
    if database.in_atomic_block and database.vendor != "sqlite":  # an AROUND hook has opened a transaction
        return connection.call_in_sender_thread(start)
    return start()


def remember_success(context: JobContext) -> None:
    """Remember that this attempt succeeded, so that the thread's next start mark can record that too."""
    _thread_state.succeeded = context._claimed.key
