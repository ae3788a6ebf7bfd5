"""Ends a process that a handler has forked, and that has left the handler with an exception."""

import os
import traceback
from typing import NoReturn


def exit_with(error: BaseException) -> NoReturn:
    """Exit with the code and the message that Python would give, so that the parent sees the failure.

    Nothing else may run: the worker's code would report the attempt a second time.
    """
    code = 1
    try:
        if not isinstance(error, SystemExit):
            _print("".join(traceback.format_exception(error)))
        elif error.code is None or isinstance(error.code, int):
            code = (error.code or 0) & 0xFF
        else:
            _print(f"{error.code}\n")
    finally:
        os._exit(code)


def _print(text: str) -> None:
    # Not through sys.stderr, whose lock another thread may have held at the fork.
    os.write(2, text.encode(errors="backslashreplace"))
