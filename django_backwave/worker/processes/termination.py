"""Ends a worker's, a runner's or a consumer's process, even while a handler still runs.

``atexit`` has no public way to run or to drop its functions. No other module uses its private ones.
"""

import atexit
import faulthandler
import gc
import math
import os
import signal
import sys
import threading
from typing import NoReturn

from django_backwave.worker.processes import signals

#: Seconds that ``atexit`` functions, and the threads that Python waits for, have at the end.
EXIT_GRACE = 5.0


def forget_exit_functions() -> None:
    """In a fork, drop the parent's ``atexit`` functions. ``multiprocessing`` does that from Python 3.13."""
    atexit._clear()


def end_process(code: int, *, close_files: bool = False, within: float = math.inf) -> NoReturn:
    """End this process, whatever threads still run.

    ``atexit`` functions get ``EXIT_GRACE`` seconds first, because libraries send their last traces there. A
    normal exit would join all pools' threads, and hang on a handler that never returns. Signals are ignored
    from here on. ``within`` shortens that grace.

    With ``close_files``, for the main thread, that normal exit follows: only it flushes and closes what the
    imports have opened. Threads can hold it up for the rest of the grace, so don't ask for it while a handler
    runs.
    """
    modules: list[object] = []
    close_files = close_files and threading.current_thread() is threading.main_thread()
    if close_files:
        # At the exit, Python empties the modules that something still refers to, here the timer. That closes
        # their files properly. Otherwise an idle thread may keep a file open, or the garbage collector may
        # close it before its buffer is written. The standard library is needed for that closing.
        names = [name for name in list(sys.modules) if name.partition(".")[0] not in sys.stdlib_module_names]
        modules += map(sys.modules.get, names)
        gc.unfreeze()  # for the files that are in cycles
        for number in signals.stop_signals():
            signal.signal(number, signal.SIG_IGN)  # the exit removes handlers that are written in Python
    deadline = threading.Timer(min(EXIT_GRACE, within), lambda _: os._exit(code), [modules])
    deadline.daemon = True
    with signals.caught(lambda *_: None):
        try:
            deadline.start()
            atexit._run_exitfuncs()  # the last of them flushes the log
            sys.stdout.flush()
            sys.stderr.flush()
            if close_files:
                # No Python thread runs during the exit's last part, in which a ``__del__`` may hang.
                faulthandler.dump_traceback_later(2 * EXIT_GRACE, exit=True, file=2)
        except BaseException:
            os._exit(code)
        if not close_files:
            os._exit(code)
    sys.exit(code)
