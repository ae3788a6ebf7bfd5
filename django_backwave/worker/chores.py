"""The work of each chore. The poller runs it when ``core/driver/chores.py`` says that it is due."""

from __future__ import annotations

from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING

from django_backwave.amqp import sequences
from django_backwave.core.driver.chores import PRUNE, SWEEP
from django_backwave.core.protocol import Chore, Woken
from django_backwave.core.states import JobState
from django_backwave.store import expire, inbox, retention
from django_backwave.store.latches.sweep import Sweeper
from django_backwave.store.limits import gates
from django_backwave.worker import clock

if TYPE_CHECKING:
    from django_backwave.worker.poller import Poller
    from django_backwave.worker.worker import Worker


class Chores:
    """One method for each chore."""

    def __init__(self, worker: Worker, poller: Poller) -> None:
        self._worker, self._poller = worker, poller
        self._latches = Sweeper()
        self._pruned: dict[JobState, datetime] = {}  # how far earlier prunes have come
        self._sequence = ""  # and the search for sequences without a flush

    def do(self, chore: Chore) -> bool:
        """Do one slice of a chore, and return whether there may be more."""
        return {SWEEP: self._sweep, PRUNE: self._prune}[chore]()

    def before_scan(self) -> None:
        """Keep a drain from ending while children have not been told."""
        if self._worker.options.drain and self._sweep():
            self._worker.feed(Woken(clock.monotonic(), None))

    def _sweep(self) -> bool:
        """End expired leases, cancel expired jobs, and tell children of ends."""
        worker = self._worker
        leases = expire.expire(jitter=clock.random, using=worker.using)
        worker.reporter.leases_expired(leases)
        worker.tally_writer.leases_expired(leases)
        if leases:  # their jobs are due now, and nothing else wakes an idle worker
            self._poller.put(Woken(clock.monotonic(), None))
        late = expire.expire_waiting(using=worker.using)
        worker.reporter.jobs_expired(late)
        swept = self._latches.sweep(using=worker.using)
        if swept.unblocked:
            worker.feed(Woken(clock.monotonic(), None))  # at once, or a drain could end first
        return swept.more or expire.SLICE in (len(leases), len(late))

    def _prune(self) -> bool:
        """Delete old rows. Operations go first, because they keep their jobs."""
        worker, counts = self._worker, []
        jobs = partial(
            retention.prune,
            keep_done=worker.keep_done,
            keep_dead=worker.keep_dead,
            past=self._pruned,
            looks=retention.LOOKS,
        )
        for part in (retention.prune_operations, jobs, retention.forget, gates.prune):
            counts.append(part(using=worker.using))
            self._poller.round_at = clock.monotonic()
        retention.prune_workers(using=worker.using)
        received = inbox.prune(keep=worker.keep_received, using=worker.using)
        self._sequence = sequences.revive(after=self._sequence, using=worker.using)
        # Not only after a full slice: some rows may be locked.
        return max(counts) > retention.SLICE // 2 or received >= inbox.SLICE
