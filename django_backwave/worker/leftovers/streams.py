"""Replaces a ``sys.stdout`` or ``sys.stderr`` that a job has left closed, as overlapping redirects do."""

import logging
import os
import sys
from contextlib import suppress
from typing import Any, TextIO

from django_backwave.logs import get_logger

logger = get_logger("worker")


class StandardStreams:
    """Remembers the streams that the process has before its first job."""

    def __init__(self) -> None:
        self._stdout, self._stderr = _OriginalStream("stdout"), _OriginalStream("stderr")

    def restore_closed(self) -> None:
        """Put the original in the place of each closed stream. Thread-safe, and cheap enough for each job."""
        try:
            if not (sys.stdout.closed or sys.stderr.closed):
                return
        except Exception:  # noqa: S110 - a handler may have put any object there, so look more carefully
            pass
        self._stderr.restore_if_closed()  # first, because logging raises while it is closed
        self._stdout.restore_if_closed()


class _OriginalStream:
    """One stream of ``sys``, with what it takes to open that stream again."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._stream = getattr(sys, name)
        self._has_warned = False
        self._file: tuple[int, os.stat_result] | None = None
        with suppress(Exception):  # the stream need not be a file
            self._encoding, self._errors = self._stream.encoding, self._stream.errors
            self._file = self._stream.fileno(), os.fstat(self._stream.fileno())

    def restore_if_closed(self) -> None:
        if not _is_closed(getattr(sys, self._name, None)):
            return
        if _is_closed(self._stream) and not self._reopen():
            return
        setattr(sys, self._name, self._stream)
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "action=stream_restored stream=sys.%s: a job has left it closed. All jobs of a process share "
                "it, so give process=True to a job that redirects it, and don't close it",
                self._name,
            )

    def _reopen(self) -> bool:
        """Open a new stream on the original's descriptor, which Python keeps open for its own streams."""
        if self._file is None:
            return False
        descriptor, status = self._file
        with suppress(OSError):
            # If the descriptor was closed, its number may belong to another file or a connection by now.
            if os.path.samestat(status, os.fstat(descriptor)):
                reopened = open(  # noqa: SIM115 - it stays open for the life of the process
                    descriptor, "w", buffering=1, encoding=self._encoding, errors=self._errors, closefd=False
                )
                _replace_stream_of_log_handlers(self._stream, reopened)
                self._stream = reopened
                return True
        return False


def _replace_stream_of_log_handlers(closed: object, reopened: TextIO) -> None:
    for each in (logging.root, *logging.root.manager.loggerDict.copy().values()):
        for handler in getattr(each, "handlers", ()):
            if isinstance(handler, logging.StreamHandler) and vars(handler).get("stream") is closed:
                handler.stream = reopened  # ``setStream()`` would flush the closed stream, and raise


def _is_closed(stream: Any) -> bool:
    # A project's own class may be a proxy, whose ``closed`` describes only the file of the job that has just
    # ended. The next job gives it another file, and would lose its output if the proxy were replaced.
    try:
        is_standard_class = type(stream).__module__.partition(".")[0] in sys.stdlib_module_names
        return is_standard_class and stream.closed is True
    except ValueError:  # its buffer has been detached
        return True
    except Exception:
        return False
