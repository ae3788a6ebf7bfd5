"""Makes a process that crashes in C code write the Python stack of the crashed thread.

Some runtimes, such as the JVM, Go and V8, cause faults on purpose and handle them. ``faulthandler`` would
turn the first of those into a crash, so it must never replace their signal handlers. It can only take all of
its signals or none. Other handlers lose nothing, because it passes each signal on to them.
"""

import faulthandler
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from django_backwave import system
from django_backwave.worker.processes.signals import has_native_handler


def write_crash_stacks_to(descriptor: int) -> None:
    """Enable ``faulthandler``, unless a library handles faults. If it is enabled, change only its file."""
    if faulthandler.is_enabled() or not _library_handles_faults():
        faulthandler.enable(descriptor, all_threads=False)


@contextmanager
def printing_crash_stacks() -> Iterator[None]:
    """Within the block, write a crash's stack to standard error, unless the project uses ``faulthandler``."""
    if faulthandler.is_enabled() or not system.CRASH_SIGNALS:
        yield
        return
    # ``sys.stderr`` may have no descriptor, or one that is closed later, and then reused for another file.
    with suppress(AttributeError, OSError, ValueError):  # the process has no standard error
        write_crash_stacks_to(sys.__stderr__.fileno())  # type: ignore[union-attr]
    handlers = _crash_signal_handlers() if faulthandler.is_enabled() else None
    try:
        yield
    finally:
        # ``disable()`` would remove the handlers of a library that a job has loaded meanwhile. Such a library
        # also passes real crashes on to ``faulthandler``, which must then still be enabled.
        if _crash_signal_handlers() == handlers:
            faulthandler.disable()


def _library_handles_faults() -> bool:
    return any(has_native_handler(number) for number in system.CRASH_SIGNALS if number != signal.SIGABRT)


def _crash_signal_handlers() -> list[int]:
    return [system.signal_handler_address(number) for number in system.CRASH_SIGNALS]
