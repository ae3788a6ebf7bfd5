"""Ends a worker's, a runner's or a consumer's process, even while a handler still runs.

``atexit`` has no public way to run or clear its functions. Only this module uses its private API.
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

#: The time that ``atexit`` functions and non-daemon threads get at exit.
EXIT_GRACE_SECONDS = 5.0


def clear_atexit_functions() -> None:
    """In a forked child, drop the parent's ``atexit`` functions, as ``multiprocessing`` does since 3.13."""
    atexit._clear()


def end_process(code: int, *, close_files: bool = False, within: float = math.inf) -> NoReturn:
    """Exit this process, even if threads are still running.

    ``atexit`` functions first get ``EXIT_GRACE_SECONDS``, or ``within`` seconds if that is less, because
    libraries send their last traces there. A normal exit would join the threads of all pools, and hang on a
    handler that never returns. Stop signals are ignored from here on.

    With ``close_files``, in the main thread, a normal exit follows, because only that flushes and closes the
    files that imported modules have opened. Threads can delay it for the rest of the grace period, so don't
    pass ``close_files`` while a handler runs.
    """
    modules: list[object] = []
    close_files = close_files and threading.current_thread() is threading.main_thread()
    if close_files:
        # At exit, Python clears the globals of modules that are still referenced (here by the timer), which
        # closes their files properly. Otherwise an idle thread may keep a file open, or the garbage collector
        # may close it before its buffer is flushed. The standard library is left out, as closing needs it.
        names = [name for name in list(sys.modules) if name.partition(".")[0] not in sys.stdlib_module_names]
        modules += map(sys.modules.get, names)
        gc.unfreeze()  # so that files in reference cycles are closed too
        for number in signals.stop_signals():
            signal.signal(number, signal.SIG_IGN)  # Python removes its own signal handlers during the exit
    deadline = threading.Timer(min(EXIT_GRACE_SECONDS, within), lambda _: os._exit(code), [modules])
    deadline.daemon = True
    with signals.handling_stop_signals(lambda *_: None):
        try:
            deadline.start()
            atexit._run_exitfuncs()  # the last of these functions flushes the logging handlers
            sys.stdout.flush()
            sys.stderr.flush()
            if close_files:
                # A ``__del__`` may hang in the last phase of the exit, where the ``deadline`` thread can no
                # longer run. faulthandler's timer is written in C, and still ends the process then.
                faulthandler.dump_traceback_later(2 * EXIT_GRACE_SECONDS, exit=True, file=2)
        except BaseException:
            os._exit(code)
        if not close_files:
            os._exit(code)
    sys.exit(code)
