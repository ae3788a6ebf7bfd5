"""Classifies the exceptions that handlers raise, and converts them to text that any database can store."""

from __future__ import annotations

import time
import traceback
from asyncio import CancelledError
from concurrent.futures import BrokenExecutor
from subprocess import CalledProcessError
from types import TracebackType

from django_backwave import system
from django_backwave.client.context import StopSwitch
from django_backwave.core.outcome import (
    ErrorInfo,
    path_of_class,
)
from django_backwave.exceptions import Stopped
from django_backwave.store.database.errors import message_of
from django_backwave.worker import clock

#: A longer message is cut at its end.
MESSAGE_LENGTH = 4_000

#: A longer traceback is cut at its beginning.
TRACEBACK_LENGTH = 30_000

#: The packages whose frames come before the handler's in a traceback.
_CALLERS = ("django_backwave.worker.running.", "django_backwave.features.")

_STOPS = (*system.STOP_SIGNALS, *system.OTHER_STOP_SIGNALS)

#: The exit codes of a subprocess ended by a stop signal: as reported by Python, by a shell, and by ffmpeg.
_STOPPED_CODES = (*(-each for each in _STOPS), *(128 + each for each in _STOPS), 255)

#: A handler may see its subprocess die up to this long before it is notified of the worker's stop.
STOP_HEARD_WITHIN = 1.0


def alone(error: BaseException) -> BaseException:
    """Unwrap an exception group that has only one member. A TaskGroup always raises a group."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def means_stop(error: BaseException) -> bool:
    """Whether an exception, or every member of a group, means that the handler stopped on request."""
    if isinstance(error, BaseExceptionGroup):
        return all(means_stop(leaf) for leaf in error.exceptions)
    return isinstance(error, Stopped | CancelledError)


def died_of_stop(error: BaseException, switch: StopSwitch) -> bool:
    """Whether a handler has raised because the worker's stop signal has also ended its subprocess."""
    if not _tells_of_signal(error):
        return False
    end = clock.monotonic() + STOP_HEARD_WITHIN
    # In a runner, reading ``switch.reason`` also refreshes ``switch.leaving``.
    while switch.reason is None and not switch.leaving and clock.monotonic() < end:
        time.sleep(0.02)
    return switch.leaving


def _tells_of_signal(error: BaseException | None) -> bool:
    """Whether an error or one of its causes reports a subprocess that a stop signal may have ended."""
    for _ in range(10):  # bounded, because the causes may form a cycle
        if error is None:
            break
        if isinstance(error, CalledProcessError):
            return error.returncode in _STOPPED_CODES
        if isinstance(error, BrokenExecutor):  # a process pool doesn't report how its process ended
            return True
        if isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        else:
            error = error.__context__ if error.__cause__ is None else error.__cause__
    return False


def handlers_frames(frames: TracebackType | None) -> TracebackType | None:
    """Return a traceback without the worker's own frames at its top."""
    handler_frames = frames
    while handler_frames is not None:
        if not str(handler_frames.tb_frame.f_globals.get("__name__")).startswith(_CALLERS):
            break
        handler_frames = handler_frames.tb_next
    return handler_frames or frames


def describe(error: BaseException) -> ErrorInfo:
    """Return an exception's class, message and traceback as text that any database can store."""
    kind = type(error)
    message = message_of(error)
    try:
        text = "".join(traceback.format_exception(error))
    except BaseException as broken:
        text = f"<formatting the traceback raised {type(broken).__name__}>"
    return ErrorInfo(
        class_path=storable(path_of_class(kind)),
        message=storable(message)[:MESSAGE_LENGTH],
        traceback=storable(text)[-TRACEBACK_LENGTH:],
    )


def storable(text: str) -> str:
    """Replace the characters that databases reject: NUL and lone surrogates."""
    return text.replace("\0", "\N{REPLACEMENT CHARACTER}").encode(errors="replace").decode()
