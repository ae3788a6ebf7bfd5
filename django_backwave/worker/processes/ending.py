"""Ends a worker's, a runner's or a consumer's process, even while a handler still runs.

``atexit`` has no public way to run or to drop its functions. No other module uses its private ones.
"""

import atexit
import os
import sys
import threading
from typing import NoReturn

from django_backwave.worker.processes import signals

#: Seconds that the functions registered with ``atexit`` have at the end.
EXIT_GRACE = 5.0


def forget_exit_functions() -> None:
    """In a fork, drop the parent's ``atexit`` functions. ``multiprocessing`` does that from Python 3.13."""
    atexit._clear()


def end_process(code: int) -> NoReturn:
    """End this process, whatever threads still run.

    ``atexit`` functions get ``EXIT_GRACE`` seconds first, because libraries send their last traces there. A
    normal exit would join all pools' threads, and hang on a handler that never returns. Signals are ignored
    from here on.
    """
    deadline = threading.Timer(EXIT_GRACE, os._exit, [code])
    deadline.daemon = True
    with signals.caught(lambda *_: None):
        try:
            deadline.start()
            atexit._run_exitfuncs()  # the last of them flushes the log
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit(code)
