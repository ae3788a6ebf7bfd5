"""Copies the printed output of a worker's processes into the file of ``--logfile``, as Celery does.

Celery replaces ``sys.stdout`` by an object without ``buffer`` and ``fileno()``, and logs to every handler.
Here the streams keep working, and only log files get the copy: a console would show each line twice.
"""

import io
import logging
import os
import sys
import threading
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, TextIO

#: The name of Celery's logger for redirected output.
REDIRECT_LOGGER_NAME = "celery.redirected"


class _ThreadState(threading.local):
    is_copying = False  # a handler that fails prints its error, which must not be copied in turn


_thread_state = _ThreadState()


class _LoggingTeeStream:
    """Wraps a text stream, and also writes everything that is printed to it to the log files."""

    def __init__(self, stream: TextIO, level: int) -> None:
        self._stream, self._level = stream, level

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    @property  # type: ignore[misc] # object.__class__ is writable
    def __class__(self) -> type:
        """Report the wrapped stream's class, so that ``isinstance()`` checks on the wrapper still pass."""
        return type(self._stream)

    def write(self, text: str) -> int:
        written = self._stream.write(text)
        if text.strip() and not _thread_state.is_copying:
            _thread_state.is_copying = True
            try:
                self._log(text.rstrip("\n"))
            finally:
                _thread_state.is_copying = False
        return written

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def _log(self, text: str) -> None:
        logger = logging.getLogger(REDIRECT_LOGGER_NAME)
        if not logger.isEnabledFor(self._level):
            return
        record = logger.makeRecord(logger.name, self._level, "", 0, text, (), None)
        # Look up the handlers on each write: if the log file's name contains %I, each runner replaces them.
        for handler in logging.root.handlers:
            if self._handler_writes_to_other_file(handler) and self._level >= handler.level:
                handler.handle(record)

    def _handler_writes_to_other_file(self, handler: logging.Handler) -> bool:
        if not isinstance(handler, logging.FileHandler):
            return False
        with suppress(OSError):  # the file may just have been rotated
            return not os.path.samestat(os.stat(handler.baseFilename), os.fstat(self._stream.fileno()))
        return True


def copy_to_log_files(level: int) -> None:
    """Wrap ``sys.stdout`` and ``sys.stderr``, so that their output is also logged at ``level``."""
    # Test the real type, because an already wrapped stream passes isinstance() and would be wrapped again.
    if issubclass(type(sys.stdout), io.TextIOWrapper):
        sys.stdout = _LoggingTeeStream(sys.stdout, level)
    if issubclass(type(sys.stderr), io.TextIOWrapper):
        sys.stderr = _LoggingTeeStream(sys.stderr, level)
