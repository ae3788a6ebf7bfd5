"""Decides when the immediate mode runs jobs, and runs them with the loop of ``immediate_loop.py``.

A *change* is a call that may make a job due, such as an enqueue or a requeue. Each thread collects its
changes, and runs the due jobs once it has left all wrapped calls and has no transaction open.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import wraps
from typing import Any

from django.db import connections
from django.tasks.exceptions import TaskResultDoesNotExist
from django.test.testcases import DatabaseOperationForbidden

from django_backwave import mistakes
from django_backwave.client import placement
from django_backwave.client.results import JobResult
from django_backwave.exceptions import SchemaMismatch
from django_backwave.models import Job
from django_backwave.store.database.aliases import aliases_with_jobs
from django_backwave.store.database.open_transactions import caller_has_transaction
from django_backwave.testing import immediate_delays, running
from django_backwave.testing.immediate_errors import JobErrors
from django_backwave.testing.immediate_loop import ImmediateLoop
from django_backwave.testing.runs import Run


@dataclass(frozen=True, eq=False)
class Mode:
    """One active use of the immediate mode. Its attempts are added to ``runs``, unless that is None."""

    enabled: bool
    raise_errors: bool
    runs: list[Run] | None
    errors: JobErrors = field(default_factory=JobErrors)


#: The modes that have begun and not ended. The last one decides.
active_modes: list[Mode] = []


@dataclass
class _Changes:
    """The changes for which no jobs have run yet."""

    results: list[JobResult] = field(default_factory=list)

    def add(self, returned: object) -> None:
        """Add a change, given what its function has returned."""
        items = returned if isinstance(returned, Sequence) else [returned]
        self.results += (each for each in items if isinstance(each, JobResult))


class _ThreadState(threading.local):
    open_calls = 0
    changes: _Changes | None = None


_state = _ThreadState()
_run_lock = threading.Lock()
_run_requested = threading.Event()


def wrap(function: Callable[..., Any], *, is_change: bool) -> Callable[..., Any]:
    """Wrap a function, so that jobs run after it and never inside it."""
    if is_change:
        function = noting_delays(function)

    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if not _can_run_jobs_here():
            return function(*args, **kwargs)
        _state.open_calls += 1
        try:
            returned = function(*args, **kwargs)
            if is_change:
                _state.changes = _state.changes or _Changes()
                _state.changes.add(returned)
            return returned
        finally:  # also after an error: an on_commit callback may raise one after the commit
            _state.open_calls -= 1
            if _state.changes is not None and not _state.open_calls:
                _run_if_committed(_state.changes)

    return wrapper


def noting_delays(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function that may delay jobs, so that the real time never makes these due."""

    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        returned = function(*args, **kwargs)
        if asyncio._get_running_loop() is None:
            _note_delays()
        return returned

    return wrapper


def _note_delays() -> None:
    with _hidden_from_query_counts():
        for alias in _databases_with_jobs():
            if connections[alias].connection is not None and not connections[alias].needs_rollback:
                with suppress(DatabaseOperationForbidden):
                    immediate_delays.note_delays(alias)


def forget_pending_changes() -> None:
    """Forget this thread's changes whose transaction is still open. Their jobs wait for ``run_jobs()``."""
    _state.changes = None


def _deciding_mode() -> Mode | None:
    return next((mode for mode in active_modes[-1:] if mode.enabled), None)


def _can_run_jobs_here() -> bool:
    # What a handler enqueues is left to the loop or the worker that runs the handler.
    is_in_job = running.running_thread is threading.current_thread() or mistakes.calling_job.get()
    return _deciding_mode() is not None and not is_in_job and asyncio._get_running_loop() is None


def _run_if_committed(changes: _Changes) -> None:
    opened = connections.all(initialized_only=True)
    if any(map(caller_has_transaction, opened)):
        return
    _state.changes = None
    if (mode := _deciding_mode()) is None or any(each.needs_rollback for each in opened):
        return
    with _hidden_from_query_counts():
        try:
            _run_unless_another_thread_does(mode)
        finally:
            for result in changes.results:
                # The job may have been rolled back, or belong to a key's earlier enqueue with another schema.
                with suppress(TaskResultDoesNotExist, SchemaMismatch):
                    result.refresh()


def _run_unless_another_thread_does(mode: Mode) -> None:
    # Don't wait for the other thread, because its handler may be waiting for this one.
    _run_requested.set()
    while _run_requested.is_set() and running.running_thread is None and _run_lock.acquire(blocking=False):
        try:
            _run_requested.clear()
            aliases = _databases_with_jobs()
            _run_due_jobs(mode, list(filter(_test_may_use, aliases)))
            if _databases_with_jobs() != aliases:  # a handler has connected to a database with an outbox
                _run_requested.set()
        finally:
            _run_lock.release()


def _run_due_jobs(mode: Mode, aliases: list[str]) -> None:
    if not aliases:
        return
    with running.job_environment(None, aliases[0]):
        loop = ImmediateLoop(aliases, mode.errors if mode.raise_errors else None)
        try:
            loop.run()
        finally:
            if mode.runs is not None:
                mode.runs.extend(loop.runs)


def _databases_with_jobs() -> list[str]:
    """Return the jobs' database, the shards, and the outboxes to which this thread is connected."""
    # An alias that no test uses still names the development database, so never connect just to find outboxes.
    outboxes = [alias for alias in aliases_with_jobs() if connections[alias].connection is not None]
    return list(dict.fromkeys([*placement.databases_to_search(), *outboxes]))


def _test_may_use(alias: str) -> bool:
    try:
        Job.objects.using(alias).exists()
    except DatabaseOperationForbidden:
        return False
    return True


@contextmanager
def _hidden_from_query_counts() -> Iterator[None]:
    """Keep a block's statements from ``assertNumQueries``, which then counts what the caller has sent."""
    logs = {each: each.queries_log for each in connections.all(initialized_only=True)}
    for connection, log in logs.items():
        connection.queries_log = deque(maxlen=log.maxlen)
    try:
        yield
    finally:
        for connection, log in logs.items():
            connection.queries_log = log
