"""Keeps the timers and signal handlers that one job leaves behind from affecting the next job.

This code runs after each job, so it calls ``_signal`` directly: the enum wrappers of ``signal`` take over ten
times as long.
"""

import _signal  # type: ignore[import-not-found]
import signal

from django_backwave import system
from django_backwave.worker.processes.crash_stacks import write_crash_stacks_to


class SignalState:
    """A snapshot of the timers, signal handlers and signal mask before the first job. Main thread only."""

    def __init__(self, stack: int | None = None) -> None:
        """Take the snapshot. ``stack`` is the file descriptor to which stack dumps are written."""
        self._stack = stack
        # Only the timers that are unused now are stopped after jobs, so a profiler's timer keeps running.
        self._timers = system.unused_timers()
        numbers = _signal.valid_signals() - {system.STACK_SIGNAL}
        handlers = {number: _signal.getsignal(number) for number in numbers}
        # getsignal() returns None for a handler that C code installed. Python can't restore those.
        self._handlers = {number: handler for number, handler in handlers.items() if handler is not None}
        self._mask = system.block_signals(())
        self.restore()

    def stop_timers(self) -> None:
        """Stop the timers that a handler has left."""
        system.stop_timers(self._timers)

    def restore(self) -> None:
        """Restore the timers, the signal handlers and the mask."""
        self.stop_timers()
        for number in system.pending_signals() - self._mask:
            # Discard a signal that the job blocked and left pending, so that the next job doesn't get it.
            signal.signal(number, signal.SIG_IGN)
        if [*map(_signal.getsignal, self._handlers)] != [*self._handlers.values()]:
            for number, handler in self._handlers.items():
                if _signal.getsignal(number) is not handler:
                    _signal.signal(number, handler)
        if self._stack is not None:
            system.register_stack_dump_signal(self._stack)
            write_crash_stacks_to(self._stack)
        system.set_signal_mask(self._mask)
