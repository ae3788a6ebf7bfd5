"""Remembers how far a worker has searched the old jobs, of which any number may have to stay."""

from collections.abc import Callable, Iterable
from datetime import datetime, timedelta

from django_backwave.core.states import JobState
from django_backwave.store.common.random_rows import random_below
from django_backwave.store.maintenance import retention

#: For each state, the finish time after which a search continues.
type Cursors = dict[JobState, datetime]

_MICROSECOND = timedelta(microseconds=1)


class PrunePosition:
    """The cursors of one worker's bounded search for jobs to delete.

    Every worker begins with the oldest jobs, so short-lived workers would never get past those that stay.
    The first time that a search stops among such jobs, a second one therefore starts at a random later time.
    """

    def __init__(self) -> None:
        self._cursors: Cursors = {}
        self._has_searched_at_random = False

    def prune_next_batch(
        self,
        delete: Callable[[Cursors], int],
        read_cutoffs: Callable[[], Iterable[tuple[JobState, datetime]]],
    ) -> int:
        """Call ``delete``, which moves the cursors that it gets, and return how many jobs it has deleted."""
        count = delete(self._cursors)
        if self._has_searched_at_random or not self._cursors or suggests_backlog(count):
            return count
        self._has_searched_at_random = True
        later_cursors = {
            state: _random_time_between(self._cursors[state], cutoff)
            for state, cutoff in read_cutoffs()
            if state in self._cursors
        }
        later_count = delete(later_cursors)
        if suggests_backlog(later_count):  # continue there, and leave the skipped jobs to the next pass
            self._cursors = later_cursors
        return count + later_count


def suggests_backlog(deleted_count: int) -> bool:
    """Whether more rows may be left. A batch skips locked rows, so it need not be full for that."""
    return deleted_count > retention.BATCH_SIZE // 2


def _random_time_between(start: datetime, end: datetime) -> datetime:
    return start + random_below(max(1, (end - start) // _MICROSECOND)) * _MICROSECOND
