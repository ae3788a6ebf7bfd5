"""Lets a claim skip paused job names while reading only a bounded number of jobs.

No index finds "the first due job whose name is not paused", and such an index would slow down every claim. So
a claim searches a *window*: a range of at most ``WINDOW_SIZE`` due jobs in each priority. It returns where
the window ends, and the next claim begins there. Getting past 100,000 paused jobs at the head of a queue
takes 100 claims. A worker restarts from the head from time to time.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from uuid import UUID

from django.db.models import QuerySet

from django_backwave.base.timestamps import to_utc
from django_backwave.core.protocol import QueuePosition
from django_backwave.models import Job
from django_backwave.models.fields import timestamp_order
from django_backwave.store.database import clock

#: How many jobs per priority one claim examines.
WINDOW_SIZE = 1000

#: Keyword arguments for ``filter()`` that select one contiguous range of ready jobs, by due time and id.
type IndexRange = dict[str, datetime | UUID]


@dataclass(frozen=True, slots=True, kw_only=True)
class SearchWindow:
    """A range of one priority's due jobs: beyond ``after``, up to and including ``end``. None is no bound."""

    after: QueuePosition | None
    end: QueuePosition | None


@dataclass(frozen=True, slots=True, kw_only=True)
class SearchWindows:
    """The paused job names that a claim skips, and the range of jobs that it searches in each priority."""

    names: tuple[str, ...]
    by_priority: dict[int, SearchWindow]

    def index_ranges(self, priority: int) -> Iterator[IndexRange]:
        """Yield the filters that together select the jobs to search in this priority, in queue order."""
        window = self.by_priority[priority]
        return _index_ranges(window.after, window.end)

    def end_positions(self) -> tuple[QueuePosition, ...]:
        """Return the last queue position searched in each priority. The next claim continues from there."""
        return tuple(filter(None, (window.end or window.after for window in self.by_priority.values())))


def find_search_windows(
    queue: QuerySet[Job],
    priorities: Iterable[int],
    names: Sequence[str],
    start_after: Sequence[QueuePosition],
    *,
    using: str,
    now: datetime | None,
) -> SearchWindows:
    """Return the range of jobs to search in each priority: the next ``WINDOW_SIZE`` after ``start_after``."""
    start_positions = {position.priority: position for position in start_after}
    windows = {}
    for priority in priorities:
        due = queue.filter(priority=priority, due_at__lte=clock.statement_time(using, now))
        after = start_positions.get(priority)
        windows[priority] = SearchWindow(after=after, end=_find_window_end(due, priority, after))
    return SearchWindows(names=tuple(names), by_priority=windows)


def _find_window_end(due: QuerySet[Job], priority: int, after: QueuePosition | None) -> QueuePosition | None:
    """Return the position of the ``WINDOW_SIZE``-th due job beyond ``after``, or None if there are fewer."""
    remaining = WINDOW_SIZE
    for index_range in _index_ranges(after, None):
        positions = (
            due.filter(**index_range).order_by(timestamp_order("due_at"), "pk").values_list("due_at", "pk")
        )
        for at, job_id in positions[remaining - 1 : remaining]:
            return QueuePosition(priority, to_utc(at), job_id)
        remaining -= positions[:remaining].count()
    return None


def _index_ranges(after: QueuePosition | None, end: QueuePosition | None) -> Iterator[IndexRange]:
    """Yield filters that together select the jobs beyond ``after`` and up to ``end``, in queue order.

    Many jobs may have the same due time, so a position is the pair (due_at, id). Not every database can use
    an index for a comparison of pairs, or for the equivalent OR. So each filter is one simple index range.
    """
    between: IndexRange = {}
    if after and end and after.due_at == end.due_at:
        yield {"due_at": after.due_at, "pk__gt": after.job_id, "pk__lte": end.job_id}
        return
    if after:
        yield {"due_at": after.due_at, "pk__gt": after.job_id}
        between = {"due_at__gt": after.due_at}
    yield between | {"due_at__lt": end.due_at} if end else between
    if end:
        yield {"due_at": end.due_at, "pk__lte": end.job_id}
