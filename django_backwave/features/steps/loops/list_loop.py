"""``context.each_batch()``: calls the function with lists of rows.

A list's keys are recorded before its first call, as ``batch`` in the step's detail. A repeated call then has
the same idempotency key, and no row that an earlier call with that key has lacked.
"""

from functools import partial
from typing import Any, NamedTuple, Self

from django.db.models import Model

from django_backwave.core.steps import StepRecord
from django_backwave.features.steps.loop_position import RowKey
from django_backwave.features.steps.loops.key_list import pack_keys, unpack_keys
from django_backwave.features.steps.loops.row_loop import RowLoop
from django_backwave.store.database import isolation


class _Batch(NamedTuple):
    """The keys of a list when it was chosen, and those of them whose rows have matched ever since."""

    keys: list[RowKey]
    remaining: list[RowKey]

    @classmethod
    def recorded_in(cls, step: StepRecord, *, after: RowKey) -> Self | None:
        """Return the recorded list that follows a position. One that follows another position is finished."""
        stored = step.detail.get("batch")
        if stored is None or tuple(stored["after"]) != after:
            return None
        keys = unpack_keys(stored["keys"])
        return cls(keys, unpack_keys(stored["remaining"]) if "remaining" in stored else keys)

    def record_in(self, step: StepRecord, *, after: RowKey) -> StepRecord:
        """Return the step with this list, as the one that follows a position."""
        stored = {"after": list(after), "keys": pack_keys(self.keys)}
        if self.remaining is not self.keys:
            stored["remaining"] = pack_keys(self.remaining)
        return step.with_detail(batch=stored)


class ListLoop(RowLoop):
    """Calls the function for each list of rows. If the loop is atomic, each list has a transaction."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._batch: _Batch | None = None
        self._rows_read_ahead: dict[RowKey, Model] = {}

    def _prepare_to_resume(self, step: StepRecord) -> None:
        self._batch = _Batch.recorded_in(step, after=self._position.after)

    def _advance(self, step: StepRecord) -> StepRecord:
        if self._batch is None:
            return self._record(self._choose_batch, step, atomic=False)
        return self._record(partial(self._run_batch, self._batch), step, atomic=self._atomic)

    def _choose_batch(self, step: StepRecord) -> StepRecord:
        after = self._position.after
        # An atomic list is read in its own transaction, which keeps the locks on its rows.
        page = self._source.read_page(step, after=after, size=self._batch_size, keys_only=self._atomic)
        if not page:
            return self._with_empty_page(step)
        keys = list(page)
        self._batch, self._rows_read_ahead = _Batch(keys, keys), {} if self._atomic else page
        return self._batch.record_in(step, after=after)

    def _run_batch(self, batch: _Batch, step: StepRecord) -> StepRecord:
        with isolation.reading_before_snapshot(self._pager.using):
            rows = self._rows_read_ahead or self._pager.read_rows(batch.remaining)
        self._batch, self._rows_read_ahead = None, {}
        if 0 < len(rows) < len(batch.remaining):
            # Record the shorter list before the call. Otherwise a row that has left the filter could return
            # in a repeat, under an idempotency key that the other system has already seen without it.
            self._batch = batch._replace(remaining=list(rows))
            return self._batch.record_in(step, after=self._position.after)
        if rows:
            self._call(batch.keys, list(rows.values()))
        step = step._replace(detail={name: value for name, value in step.detail.items() if name != "batch"})
        return self._with_position(step, after=batch.keys[-1], finished=len(rows))
