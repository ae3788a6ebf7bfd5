"""Leaves a job's row unlocked between two atomic writes, so that the heartbeat can renew its lease.

Each such write locks the row until its commit, and the heartbeat skips a locked row. If commits are slow and
a loop's rows are quick, it would hardly ever find the row free.
"""

import time

from django_backwave.worker import clock

#: The row stays free for at least this share of the time for which it was last locked.
FREE_SHARE = 1 / 3

#: The longest wait. The row was locked for much longer only if the write itself had to wait for it.
MAX_WAIT_SECONDS = 0.1


class RowLockPacer:
    """Call its two methods around each lock of the job's row."""

    def __init__(self) -> None:
        self._locked_at = self._free_until = 0.0

    def wait_before_lock(self) -> None:
        """Wait until the row has been free for long enough. Usually the handler's own work has seen to it."""
        if (seconds := self._free_until - clock.monotonic()) > 0:
            time.sleep(min(seconds, MAX_WAIT_SECONDS))
        self._locked_at = clock.monotonic()

    def note_commit(self) -> None:
        """Note that the row is free again."""
        now = clock.monotonic()
        self._free_until = now + FREE_SHARE * (now - self._locked_at)
