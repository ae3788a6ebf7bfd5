"""A worker's copy of the pauses, and how far its claims have searched past paused names.

No index finds the first due job whose name is not paused. So each claim searches a bounded number of jobs,
and the next continues from there. These positions are only hints, because a job may appear before them. They
are dropped when the paused names change, when jobs return to a queue, and a while after a search has ended.

Names that the worker is unable to run count as paused, for this worker alone.
"""

from collections.abc import Iterable

from django_backwave.core.driver.dispatch import has_lanes_prefix
from django_backwave.core.protocol import Claim, ClaimAnswered, Paused, QueuePosition, UnableToRun
from django_backwave.core.work import AttemptKey, Claimed

#: While job names are paused, each claim continues where the last one stopped, so that the worker doesn't
#: keep rereading a large backlog of paused jobs. After reaching the end of a queue, it waits before searching
#: from the head again: ``RESTART_FACTOR`` times as long as the search took, within the two bounds below.
RESTART_FACTOR = 10
MIN_RESTART_SECONDS = 30.0
MAX_RESTART_SECONDS = 300.0


class PauseTracker:
    """The paused queues and names, which are unknown until the first heartbeat."""

    def __init__(self) -> None:
        self.known = False
        self.is_briefly_unable = False
        self.queues: frozenset[str] = frozenset()
        self._paused: frozenset[str] = frozenset()
        self._unable: frozenset[str] = frozenset()
        self._names: tuple[str, ...] = ()  # the paused names and the names that this worker can't run
        self._positions: dict[str, tuple[QueuePosition, ...]] = {}
        self._began_at: dict[str, float] = {}  # when each queue's search began at its head
        self._again_at: dict[str, float] = {}  # when each queue's search restarts at its head

    def update_from(self, event: Paused | UnableToRun) -> bool:
        """Store the queues and names that claims must skip, and return whether they have changed."""
        before = self.known, self.queues, self._names
        if isinstance(event, Paused):
            self.known, self.queues, self._paused = True, event.queues, event.names
        else:
            self._unable, self.is_briefly_unable = event.names, event.is_brief
        names = tuple(sorted(self._paused | self._unable))
        if names != self._names:
            self._names = names
            self.restart_searches()
        return before != (self.known, self.queues, names)

    def restart_searches(self) -> None:
        """Forget how far claims have skipped paused jobs, so that they start at each queue's head again."""
        self._positions.clear()
        self._again_at.clear()

    def paused_attempts(self, jobs: Iterable[Claimed]) -> list[AttemptKey]:
        """Return the attempt keys of the jobs whose queue or name is paused."""
        if not (self.queues or self._names):
            return []
        return [job.key for job in jobs if job.queue in self.queues or job.name in self._names]

    def build_claim(
        self,
        queue: str,
        limit: int,
        slots: int,
        now: float,
        *,
        start_after: tuple[QueuePosition, ...] = (),
        more_queues: tuple[str, ...] = (),
    ) -> Claim:
        """Return the ``Claim`` for a queue, which skips the paused names.

        ``start_after`` and ``more_queues`` are used only while no name is paused. Otherwise the claim covers
        this queue alone, and continues where its last search stopped.
        """
        if has_lanes_prefix(queue):
            return Claim(queue, limit, slots, self._names, unable=self._unable)
        if not self._names:
            return Claim(queue, limit, slots, start_after=start_after, more_queues=more_queues)
        if queue in self._again_at and now >= self._again_at[queue]:
            del self._positions[queue], self._again_at[queue]
        if queue not in self._positions:
            self._began_at[queue] = now
        return Claim(queue, limit, slots, self._names, self._positions.get(queue, ()))

    def record_answer(self, event: ClaimAnswered) -> bool:
        """Record how far a claim has searched; return whether it stopped before the end of the queue."""
        command = event.command
        if command.skip_names != self._names or not self._names:
            return False
        self._positions[command.queue] = event.start_after
        if event.start_after != command.start_after or event.skipped:
            return True
        delay = RESTART_FACTOR * (event.now - self._began_at[command.queue])
        self._again_at.setdefault(
            command.queue, event.now + min(max(MIN_RESTART_SECONDS, delay), MAX_RESTART_SECONDS)
        )
        return False
