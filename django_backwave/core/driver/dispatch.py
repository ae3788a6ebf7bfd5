"""Which queue to claim from next: those with due jobs, in turn, so that none starves."""

from collections import OrderedDict
from collections.abc import Iterable
from itertools import islice


class Rotation:
    """The queues believed to have due jobs, each served in its turn.

    Belief is only a hint: an empty claim corrects it, and a scan finds what it missed.
    """

    def __init__(self) -> None:
        self._turns: OrderedDict[str, None] = OrderedDict()

    def __bool__(self) -> bool:
        """Whether any queue is believed to have due jobs."""
        return bool(self._turns)

    def add(self, names: Iterable[str]) -> None:
        """Take up queues at the end of the round; those already in it keep their turn."""
        for name in names:
            self._turns.setdefault(name)

    def next(self) -> str:
        """Return the queue whose turn it is, and put it at the end of the round."""
        name = next(iter(self._turns))
        self._turns.move_to_end(name)
        return name

    def others(self, count: int) -> tuple[str, ...]:
        """Return the next queues in the round, up to so many, except for the one that was served last."""
        return tuple(islice(self._turns, min(count, len(self._turns) - 1)))

    def served(self, names: Iterable[str]) -> None:
        """Put queues at the end of the round: they had their turn along with another."""
        for name in names:
            if name in self._turns:
                self._turns.move_to_end(name)

    def resume(self, name: str) -> None:
        """Give a queue its turn back: there was something in it that could not be taken yet."""
        if name in self._turns:
            self._turns.move_to_end(name, last=False)

    def drop(self, name: str) -> None:
        """Forget a queue: it gave fewer jobs than were asked for."""
        self._turns.pop(name, None)
