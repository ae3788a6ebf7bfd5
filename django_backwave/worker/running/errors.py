"""Looks into what a handler has raised, and turns it into text that every database takes."""

from __future__ import annotations

import traceback
from asyncio import CancelledError
from types import TracebackType

from django_backwave.core.outcome import (
    ErrorInfo,
    path_of_class,
)
from django_backwave.exceptions import Stopped
from django_backwave.store.database.errors import message_of

#: The most characters that are stored: a message keeps its beginning, and a traceback its end.
MESSAGE_LENGTH, TRACEBACK_LENGTH = 4_000, 30_000

#: The packages whose frames lead to a handler.
_CALLERS = ("django_backwave.worker.running.", "django_backwave.features.")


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
