"""Oracles for leases that have run out: who may still renew one, and when a sweep may end it.

They know what really happened, which no worker does: when each process was frozen, what each handler has
seen, and when the database has committed anything. They read no worker's clock and no sweep's notice.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from typing import TYPE_CHECKING

from django_backwave.core.states import AttemptOutcome
from tests.stress.simulation.clock import SECOND

if TYPE_CHECKING:
    from django_backwave.core.work import AttemptKey
    from tests.stress.simulation.database import Row
    from tests.stress.simulation.world import Call, World


class LeaseOracles:
    """Instants and lengths are microseconds of true time."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._freezes = defaultdict[str, list[tuple[int, int]]](list)
        self._lease_seconds: dict[str, float] = {}  # of the workers that have a row
        self._registered_at: dict[str, int] = {}
        self._saw_loss: set[tuple[str, int, str]] = set()
        self._overdue: set[tuple[str, int, str]] = set()
        self._commits: list[int] = []

    # What happens.

    def registered(self, worker: str, lease: float) -> None:
        """Note that a worker has written its row."""
        self._lease_seconds[worker] = lease
        self._registered_at[worker] = self._world.clock.micros

    def froze(self, worker: str, *, until: int) -> None:
        """Note that a worker is frozen from now on."""
        self._freezes[worker].append((self._world.clock.micros, until))

    def handler_saw_loss(self, key: AttemptKey, worker: str) -> None:
        """Note that a handler has been told that its lease is lost."""
        self._saw_loss.add((key.job_id.hex, key.attempt, worker))

    def handler_is_overdue(self, key: AttemptKey, worker: str) -> None:
        """Note that a worker reports a timeout without waiting for the handler, whose result it ignores."""
        self._overdue.add((key.job_id.hex, key.attempt, worker))

    def committed(self) -> None:
        """Note that the database has taken a write."""
        self._commits.append(self._world.clock.micros)

    # What must hold.

    def renewed_late(self, call: Call, old: Row, what: str) -> None:
        """Check that the worker has not slept for half a lease, and woken up after this one's end."""
        self._world.saw("lease renewed late")
        host = call.owner.host  # type: ignore[attr-defined]
        if not host.clock.honest:  # a clock that stands still hides a freeze
            return
        for start, end in self._freezes[old.worker]:
            if end - start > host.lease * SECOND / 2 and (old.lease or 0) <= end <= call.sent_at:
                self._world.oracles.says("frozen", f"{what} was renewed after a freeze past its lease")

    def recorded(self, job: str, old: Row, outcome: AttemptOutcome, what: str) -> None:
        """Check that the handler had not seen the loss."""
        attempt = job, old.attempt, old.worker
        if attempt in self._saw_loss and (
            attempt not in self._overdue or outcome is AttemptOutcome.SUCCEEDED
        ):
            self._world.oracles.says("given-up", f"{outcome.value} is recorded for {what}")

    def swept(self, job: str, old: Row, what: str) -> None:
        """Check that the database took a write after the renewals were overdue, at least half a lease ago."""
        if old.worker not in self._lease_seconds:
            return
        seconds = self._world.by_id[job].job.lease_seconds or self._lease_seconds[old.worker]
        half = round(seconds * SECOND / 2)
        if self._registered_at[old.worker] > (overdue_at := (old.lease or 0) - half):
            return
        first = bisect_left(self._commits, overdue_at)
        if first == len(self._commits) or self._commits[first] > self._world.clock.micros - half + 1:
            self._world.oracles.says("grace", f"{what} was swept before its worker could have renewed it")
