"""Looks into what a handler has raised, and turns it into text that every database takes."""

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

#: The most characters that are stored: a message keeps its beginning, and a traceback its end.
MESSAGE_LENGTH, TRACEBACK_LENGTH = 4_000, 30_000

#: The packages whose frames lead to a handler.
_CALLERS = ("django_backwave.worker.running.", "django_backwave.features.")

_STOPS = (*system.STOP_SIGNALS, *system.OTHER_STOP_SIGNALS)

#: The exit codes of a program that one of those has ended: as Python tells it, as a shell does, and ffmpeg's.
_STOPPED_CODES = (*(-each for each in _STOPS), *(128 + each for each in _STOPS), 255)

#: Seconds by which a handler may learn of its program's death before it learns of the worker's stop.
STOP_HEARD_WITHIN = 1.0


def alone(error: BaseException) -> BaseException:
    """Return the one exception in a group of one: a TaskGroup always makes a group."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def means_stop(error: BaseException) -> bool:
    """Whether an exception, or each leaf of a group, says that the handler stopped on request."""
    if isinstance(error, BaseExceptionGroup):
        return all(means_stop(leaf) for leaf in error.exceptions)
    return isinstance(error, Stopped | CancelledError)


def died_of_stop(error: BaseException, switch: StopSwitch) -> bool:
    """Whether a handler has raised because the signal that stops the worker has ended its program too."""
    if not _tells_of_signal(error):
        return False
    end = clock.monotonic() + STOP_HEARD_WITHIN
    # In a runner, asking for the reason brings ``leaving`` up to date.
    while switch.reason is None and not switch.leaving and clock.monotonic() < end:
        time.sleep(0.02)
    return switch.leaving


def _tells_of_signal(error: BaseException | None) -> bool:
    """Libraries wrap the error of ``subprocess``, so look at its causes too."""
    for _ in range(10):  # they may form a cycle
        if error is None:
            break
        if isinstance(error, CalledProcessError):
            return error.returncode in _STOPPED_CODES
        if isinstance(error, BrokenExecutor):  # a pool of processes doesn't tell how one has ended
            return True
        if isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        else:
            error = error.__context__ if error.__cause__ is None else error.__cause__
    return False


def handlers_frames(frames: TracebackType | None) -> TracebackType | None:
    """Return a traceback without the worker's own frames at its top."""
    theirs = frames
    while theirs is not None and str(theirs.tb_frame.f_globals.get("__name__")).startswith(_CALLERS):
        theirs = theirs.tb_next
    return theirs or frames


def describe(error: BaseException) -> ErrorInfo:
    """Return an exception as text that every database takes."""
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
    """Replace what no database stores: NUL and lone surrogates."""
    return text.replace("\0", "\N{REPLACEMENT CHARACTER}").encode(errors="replace").decode()
