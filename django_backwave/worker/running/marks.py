"""``context.once(name)``: a durable mark around an effect outside the database."""

import asyncio
import threading
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import NoReturn

from asgiref.sync import sync_to_async
from django.db import DatabaseError, InterfaceError, connections

from django_backwave.client.context import Once, StopSwitch
from django_backwave.client.payload import check_mark, encode_result
from django_backwave.core.protocol import StopReason
from django_backwave.core.work import Claimed
from django_backwave.exceptions import NotOnce, Stopped
from django_backwave.store import marks
from django_backwave.store.database.transactions import is_pending
from django_backwave.worker.database.connections import drop_if_dead
from django_backwave.worker.database.sessions import LONGEST_STATEMENT, second_connection


class OnceBlock:
    """The block around one effect, for ``with`` and for ``async with``.

    Its two writes go over the handler's connection. If that can't take them, as when it has died during a
    slow effect, each opens one of its own. Both are safe to repeat.
    """

    def __init__(
        self,
        name: str,
        *,
        job: Claimed,
        worker: str,
        using: str,
        own_using: str,
        thread: int | None,
        switch: StopSwitch,
        refuse: Callable[[], None],
    ) -> None:
        """Take what the fence asks for. ``refuse`` raises NotOnce where a mark cannot be kept.

        ``own_using``: the worker's alias for the database. ``thread``: the one that runs the handler.
        """
        self._name = check_mark(name)
        self._job = job
        self._worker = worker
        self._using = using
        self._own_using = own_using
        self._thread = thread
        self._switch = switch
        self._refuse = refuse
        self._once: Once | None = None

    def __enter__(self) -> Once:
        """Mark the effect as begun."""
        _refuse_event_loop(self._name)
        self._refuse()
        marked = self._write(partial(marks.begin, self._job.key, self._name, worker=self._worker))
        if marked is None:
            self._stop()
        self._once = Once(first=marked.first, done=marked.done, result=marked.result)
        return self._once

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Mark the effect as done, after a clean end; after an exception it stays begun."""
        once = self._once
        if kind is not None or once is None or once.done:
            return
        result = encode_result(f"context.once({self._name!r})", once.result)
        self._refuse()
        finish = partial(marks.put, self._job.key, self._name, done=True, result=result, worker=self._worker)
        if not self._write(finish):
            self._stop()

    async def __aenter__(self) -> Once:
        """Do what ``with`` does, in the slot's own thread."""
        self._thread = None
        return await sync_to_async(self.__enter__)()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Do what ``with`` does, in the slot's own thread."""
        await sync_to_async(self.__exit__)(kind, error, trace)

    def _write[T](self, write: Callable[..., T]) -> T:
        connection = connections[self._using]
        # Nobody would close a connection that is opened in a thread which the handler has started.
        is_kept = self._thread in (None, threading.get_ident()) or connection.connection is not None
        if is_kept and not is_pending(connection):
            try:
                return write(using=self._using)
            except (DatabaseError, InterfaceError):
                drop_if_dead(self._using)
        lease = self._job.lease_seconds or 2 * LONGEST_STATEMENT
        with second_connection(self._own_using, lease=lease) as alias:
            return write(using=alias)

    def _stop(self) -> NoReturn:
        self._switch.request_stop(StopReason.LEASE_LOST)
        raise Stopped(StopReason.LEASE_LOST)


def _refuse_event_loop(name: str) -> None:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise NotOnce(f"In a coroutine, use `async with context.once({name!r})`: a mark takes a query.")
