"""Runs the ``on_commit`` callbacks of an atomic loop's batch as if each row had committed by itself."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

from django.db import connections

from django_backwave.features.steps.attempt_state import SharedStepState
from django_backwave.features.steps.loop_position import LoopRows
from django_backwave.features.steps.loops.row_context import RowContext, RowContexts, capture_row_context
from django_backwave.store.database.on_commit import (
    catch_on_commit_errors,
    count_callbacks,
    get_callback,
    replace_callback,
)

#: The mean duration of callbacks follows about this many of the latest, as a server may slow down.
RECENT_CALLBACKS = 20


class _RowCallback(partial[None]):
    """A callback that is already bound to its row."""


class RowCallbacks:
    """Adapts the callbacks that a loop's function registers on the jobs' database."""

    def __init__(self, state: SharedStepState) -> None:
        self._state = state
        self._connection: Any = connections[state.attempt.using]
        self._own_count = 0  # the callbacks that came with the batch's transaction
        self._pending_count = 0  # in the open batch
        self._finished_count = 0  # in this attempt
        self._mean_seconds = 0.0
        self._contexts = RowContexts()

    def begin_batch(self) -> None:
        """Note which callbacks the transaction has already, because they belong to no row."""
        self._own_count = count_callbacks(self._connection)
        self._contexts.begin_batch()

    @property
    def are_pending(self) -> bool:
        """Whether the open batch has callbacks, which its commit will run."""
        return self._pending_count > 0

    @property
    def must_run_now(self) -> bool:
        """Whether the batch must end, because another row could change a value that the callbacks read."""
        return self._contexts.must_end_batch

    def expected_seconds(self) -> float:
        """Estimate how long the open batch's callbacks will take. Infinite until as many have been timed.

        A batch must leave time for them, because those that a timeout or a deploy cuts off never run.
        """
        if self._pending_count > self._finished_count:
            return math.inf
        return self._pending_count * self._mean_seconds

    def bind_new_callbacks(self, rows: LoopRows) -> None:
        """Bind the callbacks of the latest call to its rows, for their idempotency key and their context.

        They run after the whole batch, and would otherwise all get those of its last row.
        """
        new_callbacks = []
        for index in reversed(range(self._own_count, count_callbacks(self._connection))):
            callback = get_callback(self._connection, index)
            if isinstance(callback, _RowCallback):
                break
            bound = _RowCallback(self._run_for_rows, rows, capture_row_context(), callback)
            replace_callback(self._connection, index, bound)
            new_callbacks.append(callback)
        self._pending_count += len(new_callbacks)
        self._contexts.note_row(new_callbacks)

    def isolate_errors(self, step_name: str) -> None:
        """Log a failing callback, instead of letting it drop the callbacks of the other rows."""
        log_error = partial(self._state.marks.log_error_after_commit, step_name)
        catch_on_commit_errors(self._connection.alias, log_error)

    def _run_for_rows(self, rows: LoopRows, context: RowContext, callback: Callable[[], object]) -> None:
        self._state.current_rows = rows
        started_at = self._state.attempt.monotonic()
        try:
            with self._contexts.restored(context):
                callback()
        except BaseException as error:
            self._state.note_step_in_error(error)
            raise
        finally:
            self._note_finished(self._state.attempt.monotonic() - started_at)

    def _note_finished(self, seconds: float) -> None:
        self._pending_count -= 1
        self._finished_count += 1
        self._mean_seconds += (seconds - self._mean_seconds) / min(self._finished_count, RECENT_CALLBACKS)
