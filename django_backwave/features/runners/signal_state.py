"""Keeps the timers and signal handlers that one job leaves behind from hitting the next.

It runs after each job, so it calls ``_signal``: ``signal`` adds enums, which take over ten times as long.
"""

import _signal  # type: ignore[import-not-found]
import faulthandler
import signal

from django_backwave.features.runners.runner import STACK_SIGNAL

_TIMERS = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)


def die_with_stack(stack: int) -> None:
    """Make ``STACK_SIGNAL`` write the stack to a descriptor, and end the process.

    The signal interrupts system calls. If the handler went on, its C code could take that for their end.
    """
    faulthandler.unregister(STACK_SIGNAL)  # or faulthandler would not notice that its handler was replaced
    _signal.signal(STACK_SIGNAL, _signal.SIG_DFL)
    faulthandler.register(STACK_SIGNAL, stack, all_threads=False, chain=True)


class SignalState:
    """The runner's timers, signal handlers and mask before its first job. For the main thread."""

    def __init__(self, stack: int) -> None:
        """``stack``: the descriptor to which the stack is written at a crash, or when the worker asks."""
        self._stack = stack
        # A timer that runs already, such as a profiler's, is left alone.
        self._timers = [timer for timer in _TIMERS if not signal.getitimer(timer)[0]]
        handlers = {number: _signal.getsignal(number) for number in _signal.valid_signals() - {STACK_SIGNAL}}
        # None is a handler that was not set from Python, and can't be set again.
        self._handlers = {number: handler for number, handler in handlers.items() if handler is not None}
        self._mask = _signal.pthread_sigmask(signal.SIG_BLOCK, ())
        self.restore()

    def stop_timers(self) -> None:
        """Stop the timers that a handler has left."""
        for timer in self._timers:
            signal.setitimer(timer, 0)

    def restore(self) -> None:
        """Restore the timers, the signal handlers and the mask."""
        self.stop_timers()
        for number in _signal.sigpending() - self._mask:
            signal.signal(number, signal.SIG_IGN)  # drops a signal that the handler has kept blocked
        if [*map(_signal.getsignal, self._handlers)] != [*self._handlers.values()]:
            for number, handler in self._handlers.items():
                if _signal.getsignal(number) is not handler:
                    _signal.signal(number, handler)
        die_with_stack(self._stack)
        faulthandler.enable(self._stack, all_threads=False)
        _signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)
