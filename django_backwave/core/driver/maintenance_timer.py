"""When to sweep, to prune, and to hand back the jobs of a claim whose answer was lost."""

from collections.abc import Callable, Collection
from typing import NamedTuple

from django_backwave.core.protocol import Chore, Command, ReleaseUnknown
from django_backwave.core.work import AttemptKey


class Timing(NamedTuple):
    """When a chore is due: about ``every`` so many seconds, or after ``again`` seconds if work was left.

    It is first due within ``first`` seconds of the worker's start.
    """

    every: float
    again: float
    first: float


SWEEP, PRUNE = Chore("Sweep"), Chore("Prune")

#: Every worker does these. ``worker/maintenance.py`` has the work of each.
CHORES = {
    SWEEP: Timing(every=4.0, again=0.0, first=0.0),
    PRUNE: Timing(every=300.0, again=1.0, first=60.0),
}

#: Seconds before a locked row is tried again.
LOCKED_RETRY = 0.25


class Upkeep:
    """Times the worker's chores and ``ReleaseUnknown``. At most one of each is under way."""

    def __init__(self, now: float, random: Callable[[], float]) -> None:
        """``random`` draws a number in [0, 1)."""
        self._random = random
        self._under_way: set[Chore] = set()
        self._due = {chore: now + its.first * random() if its.first else now for chore, its in CHORES.items()}
        self.releasing = False
        self._doubt_until = now
        self._release_wanted = False
        self._release_at = now

    def chores(self, now: float) -> list[Chore]:
        """Start the chores that are due, and return them."""
        due = [chore for chore, at in self._due.items() if now >= at and chore not in self._under_way]
        for chore in due:
            self._due[chore] = now + CHORES[chore].every * (0.75 + 0.5 * self._random())
            self._under_way.add(chore)
        return due

    def chores_at(self) -> list[float]:
        """Return when the next ones are due."""
        return [at for chore, at in self._due.items() if chore not in self._under_way]

    def done(self, now: float, command: Chore | ReleaseUnknown, *, more: bool) -> None:
        """Record an answer. ``more``: the slice was full, or rows were locked."""
        if isinstance(command, Chore):
            self._under_way.discard(command)
            if more:
                self._due[command] = now + CHORES[command].again
        else:
            self.releasing = False
            if more:
                self._release_wanted, self._release_at = True, now + LOCKED_RETRY

    def failed(self, command: Chore | ReleaseUnknown) -> None:
        """Record a failure. A chore waits for its next time, and a release is tried again."""
        if isinstance(command, Chore):
            self._under_way.discard(command)
        else:
            self.releasing, self._release_wanted = False, True

    # Handing back the jobs of a claim whose reply was lost. This must not overlap another claim.

    def doubt(self, until: float) -> None:
        """Record a claim that got no answer, and may commit up to ``until``. Ask for a release at once."""
        self._doubt_until = until
        self._release_wanted = True

    def in_doubt(self, now: float) -> bool:
        """Whether a claim whose answer was lost may still commit."""
        return now < self._doubt_until

    def want_release(self) -> None:
        """Ask for a ``ReleaseUnknown`` as soon as one may be sent."""
        self._release_wanted = True

    @property
    def release_pending(self) -> bool:
        """Whether a release is wanted or under way."""
        return self._release_wanted or self.releasing

    def release(self, now: float, known: Collection[AttemptKey]) -> list[Command]:
        """Return a ``ReleaseUnknown`` if one is due. It spares the ``known`` attempts."""
        if not self._release_wanted or self.releasing or now < self._release_at:
            return []
        self._release_wanted = False
        self.releasing = True
        return [ReleaseUnknown(frozenset(known))]

    def release_at(self, now: float) -> list[float]:
        """Return when the next release is due."""
        due = self._release_wanted and not self.releasing
        return [max(now, self._release_at)] if due else []
