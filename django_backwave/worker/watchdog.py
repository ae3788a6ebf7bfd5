"""The watchdog: the main thread's checks for hung threads, hung handlers and excessive memory use."""

import logging
from collections.abc import Callable, Sequence

from django_backwave import system
from django_backwave.core.protocol import StopRequested
from django_backwave.logs import get_logger
from django_backwave.store.database.locking import has_row_locks
from django_backwave.store.database.unresponsive import cut
from django_backwave.worker import clock
from django_backwave.worker.attempts import Attempts
from django_backwave.worker.database import keepalives
from django_backwave.worker.database.sessions import longest_statement
from django_backwave.worker.processes import memory
from django_backwave.worker.runtime import Runtime
from django_backwave.worker.watched import Watched

logger = get_logger("worker")

#: How often the heartbeat file is touched.
TOUCH_EVERY = 1.0

#: If the poller or the heartbeat misses more rounds than this, the heartbeat file is no longer touched.
MISSED_ROUNDS = 3

#: How often the memory in use is checked.
CHECK_MEMORY_EVERY = 1.0

#: How long after its timeout an atomic handler may still block all other writers on SQLite.
HELD_FOR = 15.0

#: A connection counts as unresponsive after two statement timeouts plus this margin.
SILENCE = 10.0


class Watchdog:
    """Checks the worker's health. The main thread calls ``check`` several times per second."""

    def __init__(
        self,
        runtime: Runtime,
        attempts: Attempts,
        *,
        vital: Sequence[Watched],
        others: Sequence[Watched],
        touch: Callable[[], None],
        max_memory: int | None,
    ) -> None:
        """``touch`` reports that the worker is alive. It isn't called while a ``vital`` thread hangs."""
        self._runtime = runtime
        self._attempts = attempts
        self._vital = vital
        self._threads = [*vital, *others]
        self._touch = touch
        self._max_memory = max_memory
        self._one_writer = not has_row_locks(runtime.using)
        self._touched_at = -TOUCH_EVERY
        self._checked_at = self._memory_checked_at = clock.monotonic()
        self._excused_at: dict[Watched, float] = {}  # a thread's silence counts from here at the earliest
        self.too_large = False
        self.failed = False  # the worker must exit with an error code

    def check(self) -> bool:
        """Run all checks, and return whether the worker may keep running."""
        if self._database_is_held():
            self.failed = True
            return False
        self._touch_heartbeat_file()
        self._cut_silent()
        keepalives.cut_unacknowledged()
        self._runtime.reporter.log_if_hanging()
        self._check_memory()
        return True

    def _database_is_held(self) -> bool:
        """Whether an overdue handler holds SQLite's write lock, which only a process exit can release."""
        for execution in self._attempts.overdue() if self._one_writer else ():
            over = execution.seconds - (execution.job.timeout_seconds or 0.0)
            if execution.switch.safe and over >= HELD_FOR:
                logger.critical(
                    "action=database_held worker=%s job=%s name=%s: this atomic handler ignored its "
                    "timeout and blocks all writers; the worker is exiting to free the database",
                    self._runtime.name,
                    execution.job.job_id,
                    execution.job.name,
                )
                return True
        return False

    def _touch_heartbeat_file(self) -> None:
        now = clock.monotonic()
        allowed = MISSED_ROUNDS * max(1.0, self._runtime.heartbeat_timer.interval)
        oldest = min(thread.round_at for thread in self._vital)
        if now - oldest <= allowed and now - self._touched_at >= TOUCH_EVERY:
            self._touch()
            self._touched_at = now

    def _cut_silent(self) -> None:
        """Cut each connection whose thread has been waiting longer than the statement timeouts allow."""
        now, longest = clock.monotonic(), 2 * longest_statement(self._runtime.options.lease) + SILENCE
        if now - self._checked_at > SILENCE:  # the whole process was frozen, so the server is not to blame
            self._excused_at = dict.fromkeys(self._threads, now)
        self._checked_at = now
        for thread in self._threads:
            if now - max(thread.round_at, self._excused_at.get(thread, 0.0)) > longest:
                self._excused_at[thread] = now
                if cut(thread.connection):
                    self._runtime.reporter.log(
                        logging.ERROR,
                        "action=connection_silent thread=%s: the server has not answered for %.0f s; the "
                        "connection is cut, and another one opened",
                        thread.name,
                        now - thread.round_at,
                    )

    def _check_memory(self) -> None:
        """If the process exceeds its memory limit, stop claiming, and exit when the running jobs end."""
        now = clock.monotonic()
        if self._max_memory is None or self.too_large or now - self._memory_checked_at < CHECK_MEMORY_EVERY:
            return
        self._memory_checked_at = now
        resident = system.resident()
        if resident > self._max_memory:
            self.too_large = True
            # If no job has run yet, a fresh worker would be just as large.
            self.failed = not self._attempts.ask(lambda driver: driver.begun)
            self._attempts.feed_at_once(StopRequested(now, patient=True))
            self._runtime.reporter.log(
                logging.ERROR if self.failed else logging.INFO,
                "action=memory_reached worker=%s megabytes=%s limit=%s running=%s: the worker finishes its "
                "running jobs and exits%s",
                self._runtime.name,
                resident // memory.MEGABYTE,
                self._max_memory // memory.MEGABYTE,
                self._attempts.count,
                "; it has not run one job, so the limit is too low" if self.failed else "",
            )
