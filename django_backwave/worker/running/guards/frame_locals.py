"""Keeps job arguments and outputs out of this package's frames, whose locals error trackers would upload."""

import inspect
import sys
from contextlib import suppress
from functools import partial
from traceback import walk_tb
from typing import Any

from django_backwave.core.error_chains import walk_error_chain

#: Frames with these flags are not cleared on Python 3.12, where that would close a suspended generator or
#: coroutine. Later versions raise an error instead.
_SKIPPED_CODE_FLAGS = (
    inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
    if sys.version_info < (3, 13)
    else 0
)


class BoundHandler(partial[Any]):
    """A handler bound to its arguments. Its ``repr`` hides the arguments."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<a handler with its arguments>"


def clear_package_frames(error: BaseException) -> None:
    """Clear this package's frames in an exception, its causes and its group members. Keep all others."""
    for each in walk_error_chain(error):
        for frame, _ in walk_tb(each.__traceback__):
            is_in_package = str(frame.f_globals.get("__name__")).startswith("django_backwave.")
            if is_in_package and not frame.f_code.co_flags & _SKIPPED_CODE_FLAGS:
                with suppress(RuntimeError):  # the frame is still executing
                    frame.clear()
