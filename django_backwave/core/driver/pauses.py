"""A worker's copy of the pauses, and how far its claims have searched past paused names.

No index finds the first due job of any other name, so each claim searches a bounded number of jobs, and the
next continues from there. These places are only hints, because a job may appear before them. They are dropped
when the pauses change, when jobs are handed back, and a while after a claim has got through.
"""

from collections.abc import Iterable

from django_backwave.core.driver.dispatch import is_lanes
from django_backwave.core.protocol import Claim, ClaimAnswered, Paused, QueuePosition
from django_backwave.core.work import AttemptKey, Claimed

#: Seconds after which a queue is looked through from its head again while names are paused, at least and at
#: most; and in between this many times as long as the way there has taken, or a flood of paused jobs would
#: take most of the time.
LOOK_AGAIN, LOOK_CAP = 30.0, 300.0
LOOK_SHARE = 10


class Pauses:
    """The paused queues and names, which are unknown until the first heartbeat."""

    def __init__(self) -> None:
        self.known = False
        self.queues: frozenset[str] = frozenset()
        self._names: tuple[str, ...] = ()
        self._past: dict[str, tuple[QueuePosition, ...]] = {}
        self._began_at: dict[str, float] = {}
        self._again_at: dict[str, float] = {}

    def learn(self, event: Paused) -> bool:
        """Take over what a heartbeat has read; return whether that is news."""
        names = tuple(sorted(event.names))
        news = (self.known, self.queues, self._names) != (True, event.queues, names)
        self.known, self.queues = True, event.queues
        if names != self._names:
            self._names = names
            self.begin_again()
        return news

    def begin_again(self) -> None:
        """Look through every queue from its head again."""
        self._past.clear()
        self._again_at.clear()

    def covered(self, jobs: Iterable[Claimed]) -> list[AttemptKey]:
        """Return the keys of those jobs that are of a queue or a name that is paused."""
        if not (self.queues or self._names):
            return []
        return [job.key for job in jobs if job.queue in self.queues or job.name in self._names]

    def claim(
        self,
        queue: str,
        limit: int,
        slots: int,
        now: float,
        *,
        start_after: tuple[QueuePosition, ...] = (),
        more_queues: tuple[str, ...] = (),
    ) -> Claim:
        """Return the command that claims from a queue past what is paused, and from no other one.

        If no name is paused, it looks behind the places ``start_after``, and in other queues ``more_queues``.
        """
        if is_lanes(queue):
            return Claim(queue, limit, slots, self._names)
        if not self._names:
            return Claim(queue, limit, slots, start_after=start_after, more_queues=more_queues)
        if queue in self._again_at and now >= self._again_at[queue]:
            del self._past[queue], self._again_at[queue]
        if queue not in self._past:
            self._began_at[queue] = now
        return Claim(queue, limit, slots, self._names, self._past.get(queue, ()))

    def looked(self, event: ClaimAnswered) -> bool:
        """Keep how far a claim has looked; return whether it stopped before the end of the queue."""
        command = event.command
        if command.skip_names != self._names or not self._names:
            return False
        self._past[command.queue] = event.start_after
        if event.start_after != command.start_after or event.skipped:
            return True
        rest = LOOK_SHARE * (event.now - self._began_at[command.queue])
        self._again_at.setdefault(command.queue, event.now + min(max(LOOK_AGAIN, rest), LOOK_CAP))
        return False
