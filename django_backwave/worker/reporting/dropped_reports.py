"""Counts the reports that the reporter can't send, and writes dead letters' lines to standard error."""

import os
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from django_backwave.logs import get_logger

logger = get_logger("worker")

#: How many lines wait for standard error at most. They pile up only if that is blocked too.
MAX_WAITING_LINES = 20_000

#: How long the exit waits for standard error, and then for the log handlers. Either may be what hangs.
LAST_WRITE_SECONDS = 0.5

_COUNT_LINE = (
    "action=notify_behind untold=%s: log lines and signals were dropped, because a signal receiver or log "
    "handler hangs, or is too slow for the time to stop"
)


class DroppedReports:
    """What was dropped since the last warning about it."""

    def __init__(self) -> None:
        self.count = 0
        self._lines: deque[str] = deque(maxlen=MAX_WAITING_LINES)
        self._writer: threading.Thread | None = None

    def add(self, dead_letter_line: str | None) -> None:
        """Count a report, and keep its line if it is about a dead letter. Never blocks."""
        self.count += 1
        if dead_letter_line is not None:
            self._lines.append(dead_letter_line)

    def start_writing_lines(self) -> None:
        """Write the dead letters' lines in the background."""
        if self._lines and not (self._writer and self._writer.is_alive()):
            self._writer = start_thread(self._write_lines)

    def log_count(self) -> None:
        """Log how many reports were dropped, and count anew."""
        count, self.count = self.count, 0
        logger.warning(_COUNT_LINE, count)

    def report_at_exit(self) -> None:
        """Write the lines and log the count, without waiting long for either."""
        count = self.count
        call_with_timeout(self._write_lines, LAST_WRITE_SECONDS)
        if not call_with_timeout(self.log_count, LAST_WRITE_SECONDS):
            self._lines.append(f"WARNING {_COUNT_LINE % count}")
            call_with_timeout(self._write_lines, LAST_WRITE_SECONDS)

    def report_without_locks(self) -> None:
        """Write the lines and the count to standard error. Safe in signal handlers."""
        if self.count:
            self._lines.append(f"WARNING {_COUNT_LINE % self.count}")
        self._write_lines()

    def _write_lines(self) -> None:
        # Bypass ``sys.stderr``: the hung thread may hold its lock, and Celery redirects it to a logger.
        with suppress(IndexError, OSError):  # no line is left, or standard error is gone
            while True:
                os.write(2, f"{self._lines.popleft()}\n".encode(errors="backslashreplace"))


def start_thread(function: Callable[[], object]) -> threading.Thread | None:
    """Call a function that may hang in a thread of its own. None if jobs have used up the threads."""
    thread = threading.Thread(target=function, name="backwave-urgent-log", daemon=True)
    try:
        thread.start()
    except RuntimeError:
        return None
    return thread


def call_with_timeout(function: Callable[[], object], seconds: float) -> bool:
    """Call a function that may hang, and return whether it has returned in time."""
    if (thread := start_thread(function)) is None:
        return False
    thread.join(seconds)
    return not thread.is_alive()
