"""Hands the report of an attempt's end to its slot, if the attempt has sent ``task_started`` there.

Receivers come in pairs, such as one that activates a tenant and one that deactivates it. So ``task_finished``
must come in the same thread and ``Context``, or its receiver could not undo what the first has done.
"""

import threading
from collections.abc import Callable
from contextvars import Context

from django_backwave.worker import clock

#: While a slot waits for its attempt's settle, it checks this often whether that can still come.
RECHECK_SECONDS = 0.5


class EndInSlot:
    """The handover between the thread that settles an attempt, and the slot that waits for that settle."""

    def __init__(self, context: Context) -> None:
        self.context = context  # the one in which the receivers of ``task_started`` have run
        self.reporting_since: float | None = None
        self._report_end: Callable[[], None] | None = None
        self._settled = threading.Event()
        self._reported = threading.Event()

    def hand_over(self, report_end: Callable[[], None] | None) -> None:
        """Wake the slot, and let it call ``report_end``, which never raises. With None, the reporter does."""
        self._report_end = report_end
        self._settled.set()

    def wait_and_report(self, *, give_up: Callable[[], bool]) -> None:
        """Wait for the settle, or until ``give_up`` returns True. Then report the end in this thread."""
        while not (give_up() or self._settled.wait(RECHECK_SECONDS)):
            pass
        if self._report_end is not None:
            self.reporting_since = clock.monotonic()
            self._report_end()
        self._reported.set()

    def wait_until_reported(self) -> None:
        """Block until the slot has reported the end."""
        self._reported.wait()
