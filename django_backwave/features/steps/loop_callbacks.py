"""Runs the ``on_commit`` callbacks of an atomic loop's batch as if each row had committed by itself."""

from collections.abc import Callable
from functools import partial
from typing import Any

from django.db import connections

from django_backwave.features.steps.attempt_state import SharedStepState
from django_backwave.features.steps.loop_position import LoopRows
from django_backwave.store.database.transactions import catch_on_commit_errors


class _RowCallback(partial[None]):
    """A callback that is already bound to its row."""


class RowCallbacks:
    """Adapts the callbacks that a loop's function registers on the jobs' database."""

    def __init__(self, state: SharedStepState) -> None:
        self._state = state
        self._connection: Any = connections[state.attempt.using]

    def bind_new_callbacks(self, rows: LoopRows) -> None:
        """Bind the callbacks of the latest call to its rows, so that they get those rows' idempotency keys.

        They run after the whole batch, and would otherwise all get the same key.
        """
        entries = self._connection.run_on_commit
        for index in reversed(range(len(entries))):
            savepoints, callback, robust = entries[index]
            if isinstance(callback, _RowCallback):
                break
            entries[index] = savepoints, _RowCallback(self._run_for_rows, rows, callback), robust

    def isolate_errors(self, step_name: str) -> None:
        """Log a failing callback, instead of letting it drop the callbacks of the other rows."""
        log_error = partial(self._state.marks.log_error_after_commit, step_name)
        catch_on_commit_errors(self._connection.alias, log_error)

    def _run_for_rows(self, rows: LoopRows, callback: Callable[[], object]) -> None:
        self._state.current_rows = rows
        try:
            callback()
        except BaseException as error:
            self._state.note_step_in_error(error)
            raise
