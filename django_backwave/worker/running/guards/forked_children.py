"""Exits a process that a handler has forked, if that process returns from the handler."""

import os
import traceback

from django_backwave.base.masking import mask_secrets


def exit_if_forked(pid: int, error: BaseException | None = None) -> None:
    """If this process is a fork of ``pid``, exit with the code and message that Python would give.

    A fork must not continue into the worker's code, which would report the attempt a second time.
    """
    if os.getpid() == pid:
        return
    code = 1
    try:
        if error is None:
            code = 0
        elif not isinstance(error, SystemExit):
            _write_stderr("".join(traceback.format_exception(error)))
        elif error.code is None or isinstance(error.code, int):
            code = (error.code or 0) & 0xFF
        else:
            _write_stderr(f"{error.code}\n")
    finally:
        os._exit(code)


def _write_stderr(text: str) -> None:
    # Avoid sys.stderr, whose lock another thread may have held at the fork.
    os.write(2, mask_secrets(text).encode(errors="backslashreplace"))
