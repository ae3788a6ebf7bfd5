"""Decides which rows a loop may visit, so that it never meets a row that was created after its start.

The loop's position, which is the key of its last finished row, alone decides which rows are done. An index
into the list of keys only saves reading, so it may lag behind that position.
"""

from functools import partial
from itertools import count
from typing import Any

from django_backwave.core.steps import StepRecord
from django_backwave.features.steps.function_caller import StepWork
from django_backwave.features.steps.loop_position import RowKey
from django_backwave.features.steps.loops import key_list
from django_backwave.features.steps.loops.keyset import KEYS_PER_QUERY, KeysetPager
from django_backwave.worker.running.state import AttemptState


class RowSource:
    """The matching rows up to the loop's last key. That suffices if new rows get higher keys."""

    def __init__(self, pager: KeysetPager) -> None:
        self._pager = pager

    def next_upkeep(self, step: StepRecord, after: RowKey) -> StepWork | None:
        """Return the work that the loop must run and record before it reads on, if there is any."""
        return None

    def read_page(
        self, step: StepRecord, *, after: RowKey, size: int, keys_only: bool = False
    ) -> dict[RowKey, Any]:
        """Return the next rows by their keys. A row that a join repeats is returned once."""
        last = tuple(step.detail["last"])
        return dict(self._pager.read(after=after, last=last, size=size, keys_only=keys_only))

    def note_position(self, step: StepRecord, after: RowKey) -> StepRecord:
        """Return the step to record once the rows up to ``after`` are done."""
        return step._replace(done=after == tuple(step.detail["last"]))

    def note_empty_page(self, step: StepRecord) -> StepRecord:
        """Return the step to record after an empty page."""
        return step._replace(done=True)


class ListedRows(RowSource):
    """The rows whose keys were stored before the first call, and that still match."""

    def __init__(self, pager: KeysetPager, attempt: AttemptState) -> None:
        super().__init__(pager)
        self._keys = key_list.KeyList(attempt)
        self._read_until = 0  # the index after the last key that a page has covered
        self._index_after: dict[RowKey, int] = {}  # for the keys of the latest page

    def next_upkeep(self, step: StepRecord, after: RowKey) -> StepWork | None:
        """Return the work that stores the next chunk of keys, or that ends the loop after its last key."""
        if "listed" not in step.detail or "listed_up_to" in step.detail:
            return partial(self._list_chunk, after)
        return self._finish if step.detail["passed"] >= step.detail["listed"] else None

    def _list_chunk(self, after: RowKey, step: StepRecord) -> StepRecord:
        """Store a chunk. After a crash it is read and stored again, because the step doesn't count it yet."""
        detail = dict(step.detail)
        start, after = detail.get("listed", 0), tuple(detail.pop("listed_up_to", after))
        keys = self._pager.read_distinct_keys(
            after=after, last=tuple(detail["last"]), size=key_list.CHUNK_SIZE
        )
        if keys:
            self._keys.write_chunk(step.name, start, keys)
        if len(keys) == key_list.CHUNK_SIZE:
            detail["listed_up_to"] = list(keys[-1])
        return step._replace(detail=detail | {"listed": start + len(keys), "passed": 0})

    def _finish(self, step: StepRecord) -> StepRecord:
        """Delete the list. The recorded step already says that no attempt will read it again."""
        self._keys.discard(step.name)
        return step._replace(done=True)

    def read_page(
        self, step: StepRecord, *, after: RowKey, size: int, keys_only: bool = False
    ) -> dict[RowKey, Any]:
        """Return the next rows by their keys. The page ends early at a long run of rows that have left."""
        found: list[tuple[RowKey, Any]] = []
        index, misses, self._index_after = step.detail["passed"], 0, {}
        while len(found) < size and index < step.detail["listed"] and misses < key_list.CHUNK_SIZE:
            wanted = size - len(found)
            keys = self._keys.read(step.name, index, max_keys=min(max(wanted, misses), KEYS_PER_QUERY))
            rows = self._pager.read(after=after, among=keys, size=wanted, keys_only=keys_only)
            indexes = dict(zip(keys, count(index + 1)))
            self._index_after |= {key: indexes[key] for key, _ in rows if key in indexes}
            found += rows
            index, misses = index + len(keys), 0 if rows else misses + len(keys)
        self._read_until = index
        return dict(found)

    def note_position(self, step: StepRecord, after: RowKey) -> StepRecord:
        """Return the step to record once the rows up to ``after`` are done."""
        return step.with_detail(passed=self._index_after.get(after, step.detail["passed"]))

    def note_empty_page(self, step: StepRecord) -> StepRecord:
        """Return the step to record after an empty page."""
        return step.with_detail(passed=self._read_until)
