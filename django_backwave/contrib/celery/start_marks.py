"""Records that a task has started, so that later attempts know. See ``store/running/celery_marks.py``."""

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
    """Commit a mark that says the task has started, and return whether the task may run.

    Returns False if the job's lease is lost or its cancel was requested.
    """
    key, using = context._claimed.key, context.database
    start = partial(
        store.mark_started, key, after=_thread_state.succeeded, worker=context._worker, using=using
    )
    database = connections[using]
    # An AROUND hook may have opened a transaction. The mark must commit now, so use another connection.
    if database.in_atomic_block and database.vendor != "sqlite":
        return connection.call_in_sender_thread(start)
    return start()


def remember_success(context: JobContext) -> None:
    """Remember that this attempt succeeded. The next start mark that this thread writes also records that.

    The success is then known even if the worker dies before it has written the attempt's outcome.
    """
    _thread_state.succeeded = context._claimed.key
