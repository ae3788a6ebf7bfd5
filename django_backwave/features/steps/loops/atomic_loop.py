"""``context.each(atomic=True)``: each row has a transaction, which reads it and writes the position."""

from collections import deque
from typing import Any

from django_backwave.core.steps import StepRecord
from django_backwave.features.steps.loop_position import RowKey
from django_backwave.features.steps.loops.row_loop import RowLoop
from django_backwave.store.database import isolation

#: How many keys are read in advance. A key bounds the query for its row, which could otherwise make the
#: database sort all remaining rows to find the next one.
UPCOMING_KEYS = 500


class AtomicLoop(RowLoop):
    """Calls the function for each row, in a transaction of its own."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._upcoming_keys: deque[RowKey] = deque()

    def _advance(self, step: StepRecord) -> StepRecord:
        return self._record(self._run_row, step, atomic=True)

    def _run_row(self, step: StepRecord) -> StepRecord:
        after = self._position.after
        if not self._upcoming_keys:
            with isolation.reading_before_snapshot(self._attempt.using, returns_rows=False):
                page = self._source.read_page(step, after=after, size=UPCOMING_KEYS, keys_only=True)
            self._upcoming_keys.extend(page)
        if not self._upcoming_keys:
            return self._with_empty_page(step)

        upcoming = self._upcoming_keys[0]
        with isolation.reading_before_snapshot(self._pager.using):
            if after and self._pager.has_automatic_keys:
                row = self._pager.read_first_between(after, upcoming)  # a row may have entered the filter
            else:
                row = self._pager.read_by_key(upcoming)
        key = upcoming if row is None else self._pager.key_of(row)
        if key == upcoming or not self._pager.has_automatic_keys:
            self._upcoming_keys.popleft()
        if row is not None:
            self._call([key], row)
        return self._with_position(step, after=key, finished=int(row is not None))
