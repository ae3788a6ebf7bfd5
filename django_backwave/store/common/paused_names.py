"""Lets a claim skip paused job names while reading only a bounded number of jobs.

No index finds "the first due job with any other name", and one would slow down every claim. So a claim
searches one window of at most ``WINDOW_SIZE`` jobs per priority, and returns where the window ends. The next
claim begins there. Getting past 100,000 paused jobs at the head of a queue takes 100 claims, and a worker
restarts from the head from time to time.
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

#: The lookups that select one range of the claim's index.
type IndexRange = dict[str, datetime | UUID]


@dataclass(frozen=True, slots=True, kw_only=True)
class Window:
    """The due jobs of one priority with ``after`` < position <= ``end``. None leaves that side open."""

    after: QueuePosition | None
    end: QueuePosition | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Windows:
    """The names that a claim skips, and the window that it searches in each priority, highest first."""

    names: tuple[str, ...]
    by_priority: dict[int, Window]

    def index_ranges(self, priority: int) -> Iterator[IndexRange]:
        """Yield the index ranges that make up a priority's window, in queue order."""
        window = self.by_priority[priority]
        return _index_ranges(window.after, window.end)

    def ends(self) -> tuple[QueuePosition, ...]:
        """Return where the windows end, which is where the next ones begin."""
        return tuple(filter(None, (window.end or window.after for window in self.by_priority.values())))


def find_windows(
    queue: QuerySet[Job],
    priorities: Iterable[int],
    names: Sequence[str],
    start_after: Sequence[QueuePosition],
    *,
    using: str,
    now: datetime | None,
) -> Windows:
    """Return the window of each priority, which begins after that priority's position in ``start_after``."""
    begun = {position.priority: position for position in start_after}
    windows = {}
    for priority in priorities:
        due = queue.filter(priority=priority, due_at__lte=clock.statement_time(using, now))
        after = begun.get(priority)
        windows[priority] = Window(after=after, end=_find_window_end(due, priority, after))
    return Windows(names=tuple(names), by_priority=windows)


def _find_window_end(due: QuerySet[Job], priority: int, after: QueuePosition | None) -> QueuePosition | None:
    """Return the position of the ``WINDOW_SIZE``-th due job beyond ``after``, or None if there are fewer."""
    room = WINDOW_SIZE
    for index_range in _index_ranges(after, None):
        positions = (
            due.filter(**index_range).order_by(timestamp_order("due_at"), "pk").values_list("due_at", "pk")
        )
        for at, job_id in positions[room - 1 : room]:
            return QueuePosition(priority, to_utc(at), job_id)
        room -= positions[:room].count()
    return None


def _index_ranges(after: QueuePosition | None, end: QueuePosition | None) -> Iterator[IndexRange]:
    """Split the positions beyond ``after`` and up to ``end`` into ranges of the claim's index, in order.

    Many jobs may have the same due time, so a position is (due_at, id). Not every database can serve a
    comparison of such pairs, or the equivalent OR, from one range of an index.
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
