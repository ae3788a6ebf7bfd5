"""Chooses the connection that writes a task's job, so that ``delay()`` works wherever it does with a broker.

``delay()`` is a database write, so a project that guards against writes, as Saleor does, has to allow it.
The place to do that is the app's ``send_task()``, through which all tasks are sent.
"""

import asyncio
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

from django.db import Error, connections
from kombu.exceptions import OperationalError

from django_backwave.base import tenants
from django_backwave.client import receipts
from django_backwave.client.results import JobResult
from django_backwave.exceptions import EnqueueOutcomeUnknown, ForeignTransaction
from django_backwave.store.database.errors import is_outage
from django_backwave.store.database.open_transactions import needs_commit

#: Seconds to wait before each retry of a write outside a transaction.
RETRY_DELAYS = (0.0, 0.2, 0.4)

#: Seconds after which the idle sender thread closes its connections, so tests can drop their database.
IDLE_SECONDS = 2.0

#: PostgreSQL's status code for a transaction that has failed.
_TRANSACTION_IN_ERROR = 3

type InsertFunction = Callable[[], JobResult | None]


class _SenderThread(threading.Thread):
    """Runs queries for other threads that can't use their own database connection, as in an event loop."""

    def __init__(self) -> None:
        super().__init__(name="backwave-sender", daemon=True)
        self.calls: SimpleQueue[tuple[Future[Any], Callable[[], Any]]] = SimpleQueue()
        # Holds references to this thread's connections. Without them, a forked child would garbage-collect
        # the connections, which would also close them for the parent process.
        self._opened: list[Any] = []

    def run(self) -> None:
        while True:
            try:
                future, function = self.calls.get(timeout=IDLE_SECONDS)
            except Empty:
                connections.close_all()
                future, function = self.calls.get()
            try:
                future.set_result(function())
            except BaseException as error:
                future.set_exception(error)
            self._opened = list(connections.all(initialized_only=True))
            for each in self._opened:
                each.queries_log.clear()
                if each.errors_occurred or each.settings_dict["OPTIONS"].get("pool"):
                    each.close()


#: The sender thread of each process. It is keyed by process id, because a fork doesn't inherit threads.
_senders: dict[int, _SenderThread] = {}


def call_in_sender_thread[Result](function: Callable[[], Result]) -> Result:
    """Call a function in this process's sender thread, and wait for its result."""
    if (sender := _senders.get(os.getpid())) is None:
        new = _SenderThread()
        if (sender := _senders.setdefault(os.getpid(), new)) is new:
            new.start()
    if threading.current_thread() is sender:
        return function()
    future: Future[Result] = Future()
    sender.calls.put((future, function))
    return future.result()


def call_outside_event_loop[Result](function: Callable[[], Result]) -> Result:
    """Call a function that queries the database, in the sender thread if an event loop is running here."""
    if asyncio._get_running_loop() is None:
        return function()
    return call_in_sender_thread(partial(tenants.call_for_tenant, tenants.current(), function))


def write_job(insert: InsertFunction, *, using: str, detached: bool = False) -> JobResult | None:
    """Write a job in the caller's transaction if there is a usable one, and otherwise commit immediately."""
    insert_now = partial(_insert_with_retries, insert, using)
    if asyncio._get_running_loop() is not None:
        return call_in_sender_thread(insert_now)
    connection = connections[using]
    in_transaction = needs_commit(connection)
    # If this thread has no connection yet, use the sender thread instead of opening one. A web server that
    # forks later would share this thread's connection with all its children.
    needs_sender = (
        (detached or _is_transaction_broken(connection)) if in_transaction else connection.connection is None
    )
    # On SQLite, a second connection would wait for the caller.
    if needs_sender and connection.vendor != "sqlite":
        return call_in_sender_thread(insert_now)
    return _insert_in_this_thread(insert, using) if in_transaction else insert_now()


def _is_transaction_broken(connection: Any) -> bool:
    status = getattr(getattr(connection.connection, "info", None), "transaction_status", None)
    return bool(
        connection.needs_rollback or connection.closed_in_transaction or status == _TRANSACTION_IN_ERROR
    )


def _insert_in_this_thread(insert: InsertFunction, using: str) -> JobResult | None:
    try:
        return insert()
    except ForeignTransaction:
        # The caller's transaction is on another database. Write in a separate transaction instead of
        # raising, because Celery code doesn't expect ``delay()`` to fail for that reason.
        with receipts.atomic(using):
            return insert()


def _insert_with_retries(insert: InsertFunction, using: str) -> JobResult | None:
    """Insert a job, and retry after a database outage, as Celery retries after a broker outage.

    The retry has to happen here, because kombu's own retries don't recognise Django's database errors.
    """
    pauses = iter(RETRY_DELAYS)
    while True:
        try:
            return _insert_in_this_thread(insert, using)
        except (EnqueueOutcomeUnknown, Error) as error:
            if isinstance(error, EnqueueOutcomeUnknown):
                # The first write may have committed. Repeating the same prepared enqueue gives exactly one
                # job either way. ``of_block=False`` allows that, and is safe because an atomic block opened
                # by this module contains no other writes.
                insert = replace(error.prepared[0], of_block=False).enqueue
            elif not is_outage(error):
                raise
            connections[using].close()
            if (pause := next(pauses, None)) is None:
                raise OperationalError(str(error)) from error
            time.sleep(pause)
