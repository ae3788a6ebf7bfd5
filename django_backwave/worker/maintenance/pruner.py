"""Deletes the kernel's old rows. A backlog is deleted in the background, so that it doesn't delay claims."""

import threading
from functools import partial

from django_backwave.client import registry
from django_backwave.store.database import clock as database_clock
from django_backwave.store.database.locking import has_row_locks
from django_backwave.store.limits import gates
from django_backwave.store.maintenance import keep_option, key_retention, retention
from django_backwave.store.maintenance.prune_position import PrunePosition, suggests_backlog
from django_backwave.worker import clock
from django_backwave.worker.project.suppress_tracing import untraced_thread
from django_backwave.worker.runtime import Runtime
from django_backwave.worker.watched import Watched

#: After this long, a background batch counts as hung, and the poller prunes without waiting for it.
HUNG_AFTER_SECONDS = 300.0

#: How long a stopping worker waits for a background batch.
SHUTDOWN_WAIT_SECONDS = 2.0


class Pruner:
    """Deletes old rows in batches. The first runs in the poller's thread, and a backlog in the background.

    A full batch takes up to a tenth of a second, in which the poller could neither claim nor settle. If a
    background thread fails, for example because it gets no connection, the poller prunes the rest of that
    backlog itself and logs any errors.
    """

    def __init__(self, runtime: Runtime, poller: Watched | None) -> None:
        self._runtime, self._poller = runtime, poller
        self._position = PrunePosition()
        self._by_name = keep_option.KeepOptionPruner()
        self._more = self._has_failed = False
        self._thread: threading.Thread | None = None
        self._started_at = 0.0

    def prune(self) -> bool:
        """Prune one batch, or start one in the background. Return whether there may be more to prune."""
        is_busy = self._thread is not None and self._thread.is_alive()
        if is_busy and clock.monotonic() < self._started_at + HUNG_AFTER_SECONDS:
            return True
        # Use a background thread only on databases with row locks. On SQLite, its writes would block claims
        # just as much as pruning in the poller's thread.
        if self._more and not (is_busy or self._has_failed) and has_row_locks(self._runtime.using):
            self._thread, self._started_at = (
                untraced_thread("pruner", self._prune_in_background),
                clock.monotonic(),
            )
            self._thread.start()
            return True
        self._more = self.prune_batch(self._poller)
        self._has_failed &= self._more
        return self._more

    def close(self) -> None:
        """Wait briefly for a background batch to commit."""
        if self._thread is not None:
            self._thread.join(SHUTDOWN_WAIT_SECONDS)

    def _prune_in_background(self) -> None:
        try:
            with self._runtime.shared.turn():
                self._more = self.prune_batch()
        except Exception:
            self._has_failed = True

    def prune_batch(self, watched: Watched | None = None) -> bool:
        """Delete one batch of each kind of row, and return whether there may be more.

        The records of enqueues are deleted before jobs, because a job is kept as long as its record exists.
        """
        runtime, counts, keeps = self._runtime, [], registry.keep_seconds_by_name()
        more = self._by_name.prune_next_batch(keeps, keep_done=runtime.keep_done, using=runtime.using)
        jobs = partial(self._prune_jobs, spared=list(keeps))
        for prune_rows in (retention.prune_enqueue_records, jobs, key_retention.prune_keys, gates.prune):
            counts.append(prune_rows(using=runtime.using))
            if watched is not None:
                watched.round_at = clock.monotonic()  # or the watchdog would take a long prune for a hang
        retention.prune_workers(using=runtime.using)
        return more or suggests_backlog(max(counts))

    def _prune_jobs(self, *, spared: list[str], using: str) -> int:
        keep_done, keep_dead = self._runtime.keep_done, self._runtime.keep_dead
        prune = partial(retention.prune, keep_done=keep_done, keep_dead=keep_dead, spared=spared, using=using)
        return self._position.prune_next_batch(
            lambda cursors: prune(past=cursors, looks=retention.MAX_PAGES),
            lambda: retention.cutoffs_by_state(keep_done, keep_dead, database_clock.read(using)),
        )
