"""The store's part of ``wait()``: reads a job's state, marks it as awaited, and listens for its end."""

from __future__ import annotations

import contextlib
import selectors
import threading
from typing import Any, NamedTuple
from uuid import UUID

from django.db import InterfaceError, OperationalError, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_backwave.core.states import UNFINISHED, JobState
from django_backwave.models import Job, Key
from django_backwave.store.database import clock, notify
from django_backwave.store.database.copies import copy_connection
from django_backwave.store.database.locking import skip_locked, write_transaction
from django_backwave.store.database.server import is_behind_pooler

#: The maximum number of listening connections per process. Further ``wait()`` calls poll instead.
MAX_LISTENERS = 8

CONNECT_TIMEOUT_SECONDS = 5


class LatestGeneration(NamedTuple):
    """The latest generation of a key. ``settled_as`` is its final state, set once its job is pruned."""

    job_id: UUID
    name: str
    generation: int
    schema: str | None
    settled_as: JobState | None


def is_in_atomic_block(using: str) -> bool:
    """Whether this connection is inside a transaction, such as a test's, whose writes no worker can see."""
    return connections[using].in_atomic_block


def read_state(job_id: UUID, *, using: str) -> JobState | None:
    """Return a job's state, or None if the job doesn't exist. This is one read by primary key.

    If the connection was lost since its last use, reconnects and retries once. Other errors propagate.
    """
    try:
        return _select_state(job_id, using)
    except OperationalError, InterfaceError:
        connection = connections[using]
        if connection.connection is None or connection.in_atomic_block or connection.is_usable():
            raise
        connection.close()
    return _select_state(job_id, using)


def _select_state(job_id: UUID, using: str) -> JobState | None:
    states = Job.objects.using(using).filter(pk=job_id).values_list("state", flat=True)
    return next(map(JobState, states), None)


def read_latest_generation(queue: str, key: str, *, using: str) -> LatestGeneration | None:
    """Return the latest generation of a key, or None if the key has expired or has never existed."""
    row = Key.objects.using(using).filter(pk=Key.id_of(queue, key)).first()
    if row is None:
        return None
    schemas = Job.objects.using(using).filter(pk=row.job_id).values_list("schema", flat=True)
    settled_as = None if row.settled_as is None else JobState(row.settled_as)
    return LatestGeneration(row.job_id, row.name, row.generation, next(iter(schemas), None), settled_as)


def mark_awaited(job_id: UUID, *, using: str) -> bool:
    """Mark a job as awaited, and return whether its end will send a notification.

    Never blocks. Returns False if the job has already ended, or if another transaction has locked its row.
    """
    with write_transaction(using):
        jobs = Job.objects.using(using).filter(pk=job_id, state__in=UNFINISHED)
        unlocked = skip_locked(jobs, using=using).values_list("awaited", flat=True)
        for awaited in unlocked:
            if not awaited:
                jobs.update(awaited=True)
            return True
    return False


_listener_semaphore = threading.BoundedSemaphore(MAX_LISTENERS)


class JobEndListener:
    """Listens on a dedicated connection for notifications that awaited jobs have ended."""

    @classmethod
    def try_open(cls, alias: str) -> JobEndListener | None:
        """Open a listener, or return None if the process already has ``MAX_LISTENERS`` of them.

        Connection errors propagate.
        """
        if not _listener_semaphore.acquire(blocking=False):
            return None
        connection = _dedicated_connection(alias)
        try:
            # A pooler would leave our LISTEN active on a server session that other clients then reuse.
            if is_behind_pooler(connection):
                raise OperationalError(f"Database {connection.alias!r} is behind a pooler.")
            return cls(
                connection,
                notify.Subscription(alias, channels=[notify.JOB_ENDED_CHANNEL], connection=connection),
            )
        except BaseException:
            connection.close()
            _listener_semaphore.release()
            raise

    def __init__(self, connection: BaseDatabaseWrapper, subscription: notify.Subscription) -> None:
        self._raw, connection.connection = connection.connection, None
        self._subscription = subscription
        # Save the file descriptor, because the driver no longer reports it once the connection is lost.
        self._descriptor = subscription.fileno()
        self._closing = threading.Lock()

    def fileno(self) -> int:
        """Return the socket's file descriptor, which becomes readable when a notification may have come."""
        return self._descriptor

    def has_received_end(self, job_id: UUID) -> bool:
        """Whether the job's end has been notified. Never blocks. Raises if the connection is lost."""
        return str(job_id) in self._subscription.read_payloads()

    def wait_for(self, job_id: UUID, seconds: float) -> bool:
        """Return whether the job's end is notified within ``seconds``. Raises if the connection is lost."""
        end = clock.monotonic() + seconds
        with selectors.DefaultSelector() as selector:
            selector.register(self, selectors.EVENT_READ)
            while (left := end - clock.monotonic()) > 0:
                if selector.select(left) and self.has_received_end(job_id):
                    return True
        return False

    def close(self) -> None:
        """Close the connection. Any thread may call this, and repeated calls do nothing."""
        if self._closing.acquire(blocking=False):
            with contextlib.suppress(Exception):
                self._raw.close()
            _listener_semaphore.release()


def _dedicated_connection(alias: str) -> BaseDatabaseWrapper:
    """Return a new connection that is separate from the thread's own, unpooled, and without an age limit."""
    connection = copy_connection(connections[alias])
    settings: dict[str, Any] = connection.settings_dict
    settings |= {"AUTOCOMMIT": True, "CONN_MAX_AGE": None}
    settings["OPTIONS"].pop("pool", None)
    settings["OPTIONS"].setdefault("connect_timeout", CONNECT_TIMEOUT_SECONDS)
    return connection
