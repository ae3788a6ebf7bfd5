"""Chooses the queue to claim from next. Queues with due jobs take turns, so that none starves."""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, takewhile

#: A queue's limited jobs wait in lanes, which take a separate turn in the rotation. Their entry there is the
#: queue's name with this prefix, a character that no real queue name contains.
_LANES_PREFIX = "\0"


def add_lanes_prefix(queue: str) -> str:
    """Return the rotation entry that stands for a queue's lanes, where its limited jobs wait."""
    return _LANES_PREFIX + queue


def has_lanes_prefix(name: str) -> bool:
    """Whether a rotation entry stands for a queue's lanes, and not for the queue's ordinary jobs."""
    return name.startswith(_LANES_PREFIX)


def strip_lanes_prefix(name: str) -> str:
    """Return the name of the queue that a rotation entry refers to."""
    return name.removeprefix(_LANES_PREFIX)


class QueueRotation:
    """A round-robin of the queues that are believed to have due jobs.

    The rotation is only a hint: an empty claim removes a queue, and a scan adds any that are missing.
    """

    def __init__(self, order: Sequence[str] = ()) -> None:
        """Start empty. With an ``order``, a queue's turn comes only while no queue before it has due jobs."""
        self._ranks = {queue: rank for rank, queue in enumerate(order)}
        self._turns: OrderedDict[str, None] = OrderedDict()

    def __bool__(self) -> bool:
        """Whether any queue is believed to have due jobs."""
        return bool(self._turns)

    def add(self, names: Iterable[str]) -> None:
        """Add queues at the end of the rotation. A queue that is already there keeps its position."""
        for name in names:
            self._turns.setdefault(name)

    def add_first(self, names: Sequence[str]) -> None:
        """Add new queues at the front of the rotation: their jobs have already waited for a scan."""
        for name in reversed([name for name in names if name not in self._turns]):
            self._turns[name] = None
            self._turns.move_to_end(name, last=False)

    def _queues_in_order(self) -> Iterator[str]:
        if not self._ranks:
            return iter(self._turns)
        return iter(sorted(self._turns, key=lambda name: self._ranks[strip_lanes_prefix(name)]))

    @property
    def next_claim_uses_lanes(self) -> bool:
        """Whether the next claim takes limited jobs from a queue's lanes, instead of ordinary jobs."""
        return has_lanes_prefix(next(self._queues_in_order(), ""))

    def next_queue(self) -> str:
        """Return the queue whose turn it is, and move that queue to the end of the rotation."""
        name = next(self._queues_in_order())
        self._turns.move_to_end(name)
        return name

    def following_queues(self, count: int) -> tuple[str, ...]:
        """Return up to ``count`` more queues that can fill up a claim. Call this after ``next_queue()``.

        The list ends before the first entry for lanes, because lanes need a claim of their own.
        """
        last = next(reversed(self._turns))
        names = (name for name in self._queues_in_order() if name != last)
        return tuple(islice(takewhile(lambda name: not has_lanes_prefix(name), names), count))

    def mark_served(self, names: Iterable[str]) -> None:
        """Move these queues to the end of the rotation, after they have helped to fill up a claim."""
        for name in names:
            if name in self._turns:
                self._turns.move_to_end(name)

    def move_to_front(self, name: str) -> None:
        """Move a queue back to the front, because its claim skipped jobs that found no free slot."""
        if name in self._turns:
            self._turns.move_to_end(name, last=False)

    def drop(self, name: str) -> None:
        """Remove a queue from the rotation, because it returned fewer jobs than the claim asked for."""
        self._turns.pop(name, None)
