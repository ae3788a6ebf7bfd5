"""Deletes old rows at the end of ``--drain --schedules``, which often ends before a regular prune."""

import logging
import threading
from collections.abc import Callable, Sequence

from django.db import DatabaseError, InterfaceError

from django_backwave.store.database.errors import one_line_message
from django_backwave.worker import clock
from django_backwave.worker.add_on import AddOn
from django_backwave.worker.database.connections import drop_connection
from django_backwave.worker.database.sessions import configure_worker_connection
from django_backwave.worker.database.sqlite import WriteThrottle
from django_backwave.worker.maintenance.pruner import Pruner
from django_backwave.worker.project.suppress_tracing import untraced_thread
from django_backwave.worker.runtime import Runtime

#: No further batch begins after this long.
PRUNE_SECONDS = 10.0

#: The worker exits without waiting for a batch that takes longer than this, for example behind a lock.
BATCH_TIMEOUT_SECONDS = 10.0

_CHECK_INTERVAL_SECONDS = 0.1


class DrainPrune:
    """Prunes in a thread of its own, so that neither an error nor a lock can affect the worker's exit."""

    def __init__(self, runtime: Runtime, add_ons: Sequence[AddOn], *, deadline: float) -> None:
        """``deadline`` is the monotonic end of ``--max-time``. One batch runs even after it."""
        self._runtime, self._add_ons = runtime, add_ons
        self._batch_started_at = clock.monotonic()
        self._deadline = min(deadline, self._batch_started_at + PRUNE_SECONDS)
        self._is_abandoned = threading.Event()

    def run(self, *, is_stop_requested: Callable[[], bool], report_liveness: Callable[[], None]) -> None:
        """Prune until nothing is left, the time is over, or the worker is asked to stop."""
        thread = untraced_thread("pruner", self._prune)
        try:
            thread.start()
        except RuntimeError as error:  # jobs have used up the threads that the system allows
            self._log_failure(error)
        while thread.is_alive() and not is_stop_requested():
            if clock.monotonic() - self._batch_started_at > BATCH_TIMEOUT_SECONDS:
                self._log_failure(TimeoutError(f"a batch has taken over {BATCH_TIMEOUT_SECONDS:g} seconds"))
                break
            report_liveness()
            thread.join(_CHECK_INTERVAL_SECONDS)
        self._is_abandoned.set()

    def _prune(self) -> None:
        runtime = self._runtime
        try:
            configure_worker_connection(runtime.using, lease=runtime.options.lease)
            pruner, throttle = Pruner(runtime, None), WriteThrottle(runtime.using)
            while True:
                self._batch_started_at = clock.monotonic()
                with throttle.measure_writes():
                    more = [pruner.prune_batch(), *(each.prune() for each in self._add_ons)]
                is_over = not any(more) or clock.monotonic() >= self._deadline
                # On SQLite, the pause lets the site's own writes through.
                if is_over or self._is_abandoned.wait(throttle.pause_seconds()):
                    return
        except Exception as error:
            self._log_failure(error)
        finally:
            drop_connection(runtime.using)

    def _log_failure(self, error: Exception) -> None:
        is_expected = isinstance(error, DatabaseError | InterfaceError | TimeoutError)
        self._runtime.reporter.log(
            logging.WARNING,
            "action=prune_failed error=%s: %s. The next run tries again",
            type(error).__name__,
            one_line_message(error).rstrip("."),
            exc_info=None if is_expected else error,
        )
