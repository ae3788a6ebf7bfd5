"""Logs the mistakes with which a loop succeeds, but does some of its work twice or unchecked."""

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

from django.db import connections
from django.db.models import Model

from django_backwave import mistakes
from django_backwave.core.steps import base_name_of
from django_backwave.features.steps.attempt_state import SharedStepState
from django_backwave.features.steps.loops.created_rows import CreatedRows
from django_backwave.features.steps.loops.deferred_triggers import DeferredTriggerWatch
from django_backwave.features.steps.loops.keyset import KeysetPager
from django_backwave.store.database.aliases import is_alias_or_replica_of
from django_backwave.store.database.execute_wrappers import temporary_execute_wrapper
from django_backwave.worker.running.guards.write_guard import log_write_outside_transaction


class LoopWarnings:
    """Watches the calls of a loop's function. It only logs, so that no warning filter can fail the loop."""

    def __init__(self, state: SharedStepState, pager: KeysetPager, *, atomic: bool) -> None:
        self._state, self._model_label = state, pager.model
        self._created_rows = CreatedRows(pager.model_class, pager.using)
        self.triggers = DeferredTriggerWatch(connections[state.attempt.using], self._log_shared_settings)
        # The rows' database, under each of its names, unless the loop's transaction covers it.
        self._aliases_outside_transaction = [
            alias
            for alias in (connections if atomic and pager.using != state.attempt.using else ())
            if alias != state.attempt.using and is_alias_or_replica_of(pager.using, alias)
        ]

    def watching_call(self, rows: Iterable[Model]) -> AbstractContextManager[None]:
        """Watch one call of the function, which gets these rows. For most loops there is nothing to watch."""
        is_needed = self._created_rows.is_needed or self._aliases_outside_transaction
        return self._watching_call(rows) if is_needed else nullcontext()

    @contextmanager
    def _watching_call(self, rows: Iterable[Model]) -> Iterator[None]:
        if self._created_rows.includes_any(rows):
            self._created_rows.stop_watching()
            self._log_own_row()
        with self._created_rows.watching(), ExitStack() as stack:
            for alias in self._aliases_outside_transaction:
                stack.enter_context(
                    temporary_execute_wrapper(connections[alias], log_write_outside_transaction)
                )
            yield

    def _log_shared_settings(self) -> None:
        loop_name = base_name_of(self._state.current_step or "")
        mistakes.log(
            "loop_shares_settings",
            self._state.attempt.job.name,
            f"The rows of the loop {loop_name!r} leave different local settings, but their deferred triggers "
            "all run with those of the batch's last row. If a trigger depends on them, for example on a role "
            "or a tenant, pass batch_size=1.",
            about=loop_name,
        )

    def _log_own_row(self) -> None:
        job = self._state.attempt.job
        mistakes.log(
            "loop_meets_own_row",
            job.name,
            f"The loop {base_name_of(self._state.current_step or '')!r} of the job {job.job_id} has reached "
            f"a row of {self._model_label} that its own function has created, and calls the function for it "
            "too. Filter the new rows out, for example by a creation time before the job's start.",
            about=job.job_id,
        )
