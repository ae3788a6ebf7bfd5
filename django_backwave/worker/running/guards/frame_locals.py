"""Keeps job arguments and outputs out of this package's frames, whose locals error trackers would upload."""

from contextlib import suppress
from functools import partial
from traceback import walk_tb
from typing import Any

from django_backwave.core.error_chains import walk_error_chain


class BoundHandler(partial[Any]):
    """A handler bound to its arguments. Its ``repr`` hides the arguments."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<a handler with its arguments>"


def clear_package_frames(error: BaseException) -> None:
    """Clear this package's frames in an exception, its causes and its group members. Keep all others."""
    for each in walk_error_chain(error):
        for frame, _ in walk_tb(each.__traceback__):
            if str(frame.f_globals.get("__name__")).startswith("django_backwave."):
                with suppress(RuntimeError):  # the frame is still executing, or is suspended
                    frame.clear()
