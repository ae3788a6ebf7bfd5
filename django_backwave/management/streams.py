"""Keeps a command's output from failing it: a character that it can't encode, or a closed pipe.

Such characters occur on Windows, where a pipe or file uses a code page such as cp1252, and on other systems
under a locale that isn't UTF-8. A pipe closes when its reader has seen enough, as ``head`` does.
"""

import errno
import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, TextIO

_CLOSED_PIPE_ERRORS = (errno.EPIPE, errno.EINVAL)  # Windows reports the second


class PipeTolerantStream:
    """Drops what is written after the reader has gone, so that the command still finishes its work."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> None:
        """Write a text, unless the pipe is closed."""
        with _ignoring_closed_pipe():
            self._stream.write(text)

    def flush(self) -> None:
        """Flush the stream, unless the pipe is closed."""
        with _ignoring_closed_pipe():
            self._stream.flush()


@contextmanager
def _ignoring_closed_pipe() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in _CLOSED_PIPE_ERRORS:
            raise


def discard_output_for_closed_pipes() -> None:
    """Call this before the exit, where Python would report unwritten output, and exit with 120."""
    for stream in filter(None, (sys.stdout, sys.stderr)):
        try:
            stream.flush()
        except (OSError, ValueError) as error:  # ValueError: the project has closed the stream
            if getattr(error, "errno", None) in _CLOSED_PIPE_ERRORS:
                os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def escape_unencodable(stream: object) -> None:
    """Escape each character that the stream's encoding lacks, as Python does on standard error."""
    _set_encoding_errors(stream, "backslashreplace")


@contextmanager
def escaping_unencodable(stream: object) -> Iterator[None]:
    """Like ``escape_unencodable``, but restore the stream after the block."""
    before = getattr(stream, "errors", None)
    escape_unencodable(stream)
    try:
        yield
    finally:
        _set_encoding_errors(stream, before)


def _set_encoding_errors(stream: object, errors: str | None) -> None:
    if isinstance(stream, io.TextIOWrapper) and stream.errors != errors:
        with suppress(OSError, ValueError):  # the stream is closed, or has been read from
            stream.reconfigure(errors=errors)
