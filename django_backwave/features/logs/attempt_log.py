"""Buffers the first and the last log lines of one attempt in the worker's memory."""

import os
import threading
from collections.abc import Callable
from uuid import UUID

from django_backwave.base.ids import new_id
from django_backwave.core.text.storable_text import to_storable_text
from django_backwave.core.work import Claimed
from django_backwave.models import Log

#: The most characters that are kept from the beginning and from the end of a log.
HEAD_LENGTH = 8_000
TAIL_LENGTH = 24_000

#: The delay before a running attempt's new log lines are written to the database. A log that has reached its
#: maximum length is written less often, because each write replaces the whole text.
WRITE_DELAY_SECONDS = 2.0
FULL_LOG_WRITE_DELAY_SECONDS = 5.0

#: One lock is shared by all logs, since most logs stay empty and don't need their own. It is reentrant,
#: because garbage collection may run a ``__del__`` method that logs while the lock is held.
_lock = threading.RLock()


class AttemptLog:
    """Buffers one attempt's log lines in memory until they are written. Thread-safe.

    It keeps no reference to the attempt object, because that would create a reference cycle.
    """

    row_id: UUID | None = None  # set when the first write is tried
    is_dropped = False
    size = 0  # the number of buffered characters, not counting those in ``_head``
    _head = ""
    _omitted_lines = 0

    def __init__(
        self, job: Claimed, changed: Callable[["AttemptLog", float], None], *, keeps_all: bool
    ) -> None:
        """Create an empty log. On a change, ``changed`` is called with the log and its write delay."""
        self._numbers = job.job_id, job.attempt, job.start_number
        self._changed, self._keeps_all = changed, keeps_all
        self._rest: list[str] = []
        self._pid = os.getpid()

    def add(self, text: str) -> None:
        """Append text. If the log grows too long, drop lines from its middle."""
        # Ignore lines in a forked child: if another thread held the lock at the fork, it stays held there.
        if self.is_dropped or os.getpid() != self._pid:
            return
        with _lock:
            self._rest.append(text)
            self.size += len(text)
            if self.size > HEAD_LENGTH + 2 * TAIL_LENGTH:
                self._drop_middle_lines()
        self._changed(self, FULL_LOG_WRITE_DELAY_SECONDS if self._omitted_lines else WRITE_DELAY_SECONDS)

    def end(self, *, succeeded: bool) -> None:
        """At the attempt's end, have the log written now, or deleted if logs of successes are not kept.

        A handler that runs on after its timeout may still add lines.
        """
        self.is_dropped = succeeded and not self._keeps_all
        if self.size:
            self._changed(self, 0.0)

    def text(self) -> str:
        """Return the kept text, in a form that every database can store."""
        with _lock:
            if self.size > (TAIL_LENGTH if self._omitted_lines else HEAD_LENGTH + TAIL_LENGTH):
                self._drop_middle_lines()
            gap = f"[… {self._omitted_lines:,} lines left out …]\n" if self._omitted_lines else ""
            return to_storable_text("".join([self._head, gap, *self._rest]))

    def row(self) -> Log:
        """Return the row to write."""
        self.row_id = self.row_id or new_id()
        job_id, attempt, start_number = self._numbers
        return Log(
            id=self.row_id, job_id=job_id, attempt=attempt, start_number=start_number, text=self.text()
        )

    def _drop_middle_lines(self) -> None:
        rest, self._rest = self._rest, []
        text = "".join(rest)
        head_ends = 0 if self._omitted_lines else text.rfind("\n", 0, HEAD_LENGTH) + 1
        tail_begins = text.find("\n", len(text) - TAIL_LENGTH - 1) + 1
        self._head += text[:head_ends]
        self._omitted_lines += text.count("\n", head_ends, tail_begins)
        self._rest.insert(0, text[tail_begins:])
        self.size = len(text) - tail_begins
