"""Hands the report of an attempt's end to its slot, if the attempt has sent ``task_started`` there.

Receivers come in pairs, such as one that activates a tenant and one that deactivates it. So ``task_finished``
must come in the same thread and ``Context``, or the slot's next job would inherit that tenant.
"""

import threading
from collections.abc import Callable
from contextvars import Context

from django_backwave.worker.running.guards import stray_loops

#: While a slot waits for its attempt's settle, it checks this often whether that can still come.
RECHECK_SECONDS = 0.5


class EndInSlot:
    """The handover between the thread that settles an attempt, and the slot that waits for that settle."""

    def __init__(self, context: Context) -> None:
        self.context = context  # the one in which the receivers of ``task_started`` have run
        self._report_end: Callable[[], bool] | None = None
        self._settled = threading.Event()
        self._reported = threading.Event()

    def hand_over(self, report_end: Callable[[], bool] | None) -> None:
        """Wake the slot, and let it call ``report_end``. With None, the reporter reports the end.

        ``report_end`` never raises, and returns whether all receivers of ``task_finished`` have run.
        """
        self._report_end = report_end
        self._settled.set()

    def wait_and_report(self, *, give_up: Callable[[], bool]) -> None:
        """Wait for the settle, or until ``give_up`` returns True. Then report the end in this thread."""
        while not (give_up() or self._settled.wait(RECHECK_SECONDS)):
            pass
        if self._report_end is None or not self._report_end():
            # No receiver has cleared the thread-local values, as before a retry.
            stray_loops.replace_this_thread()
        self._reported.set()

    def wait_until_reported(self) -> None:
        """Block until the slot has reported the end."""
        self._reported.wait()
