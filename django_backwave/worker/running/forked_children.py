"""Ends a process that a handler has forked, once it has left the handler."""

import os
import traceback


def exit_if_forked(pid: int, error: BaseException | None = None) -> None:
    """Unless this is the process ``pid``, exit with the code and the message that Python would give.

    Nothing else may run in a fork: the worker's code would report the attempt a second time.
    """
    if os.getpid() == pid:
        return
    code = 1
    try:
        if error is None:
            code = 0
        elif not isinstance(error, SystemExit):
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
