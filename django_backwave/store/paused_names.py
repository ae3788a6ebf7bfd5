"""Claim while job names are paused: look past them, a bounded number of jobs at a time.

No index leads to "the first due job of any other name", and none is worth its cost in every claim. So a
claim looks at one window of at most ``WINDOW`` jobs of each priority, and tells how far it came; the next
one begins there. A hundred thousand paused jobs at the head of a queue cost a hundred such looks, once in a
while.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from uuid import UUID

from django.db.models import QuerySet

from django_backwave.core.protocol import QueuePosition
from django_backwave.instants import to_utc
from django_backwave.models import Job
from django_backwave.models.fields import by_instant
from django_backwave.store.database import clock

#: How many jobs of each priority one claim looks at.
WINDOW = 1000

#: The lookups that select one range of the claim's index.
type IndexRange = dict[str, datetime | UUID]


@dataclass(frozen=True, slots=True, kw_only=True)
class Window:
    """The due jobs of one priority behind ``after`` and up to ``end``; None: from the first, to the last."""

    after: QueuePosition | None
    end: QueuePosition | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Windows:
    """The names that a claim skips, and the window that it searches in each priority, highest first."""

    names: tuple[str, ...]
    by_priority: dict[int, Window]

    def parts(self, priority: int) -> Iterator[IndexRange]:
        """Yield the parts of a priority's window, in order."""
        window = self.by_priority[priority]
        return _parts(window.after, window.end)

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
    """Find the windows in which the next claim of a queue looks, beyond the places ``start_after``."""
    begun = {position.priority: position for position in start_after}
    windows = {}
    for priority in priorities:
        due = queue.filter(priority=priority, due_at__lte=clock.statement(using, now))
        after = begun.get(priority)
        windows[priority] = Window(after=after, end=_end(due, priority, after))
    return Windows(names=tuple(names), by_priority=windows)


def _end(due: QuerySet[Job], priority: int, after: QueuePosition | None) -> QueuePosition | None:
    """Return the last place of the window behind another one; None if the due jobs end before."""
    room = WINDOW
    for part in _parts(after, None):
        positions = due.filter(**part).order_by(by_instant("due_at"), "pk").values_list("due_at", "pk")
        for at, job_id in positions[room - 1 : room]:
            return QueuePosition(priority, to_utc(at), job_id)
        room -= positions[:room].count()
    return None


def _parts(after: QueuePosition | None, end: QueuePosition | None) -> Iterator[IndexRange]:
    """Yield what lies behind a place and up to another, in order, each part one range of the claim's index.

    Many jobs may have come due at the same instant, so an instant alone is no place; and comparisons of
    rows, or an OR in their stead, are no range of an index everywhere.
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
