"""The signals that a worker catches, in its own process and not in those that its handlers fork."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from django_backwave import system
from django_backwave.worker import clock

#: Signals within this many seconds count as one. systemd signals all processes by default, so a worker gets
#: two if a wrapper such as ``uv run`` forwards its own.
SAME_SIGNAL_WITHIN = 1.0

#: The previous handler of each signal that is caught.
_caught: dict[int, Any] = {}
_forking = threading.local()


class StopSignals:
    """Remembers the first signal, and ends the process at a second one, after calling ``before_exit``."""

    def __init__(self, before_exit: Callable[[], None] = lambda: None) -> None:
        self.first: signal.Signals | None = None
        self._first_at: float | None = None
        self._before_exit = before_exit

    def __call__(self, number: int, _frame: object) -> None:
        """Take no lock: a signal can interrupt the main thread while it holds any."""
        if self._first_at is None:
            self.first, self._first_at = signal.Signals(number), clock.monotonic()
        elif clock.monotonic() - self._first_at >= SAME_SIGNAL_WITHIN:
            self._before_exit()
            os.write(2, b"action=worker_killed reason=second_signal\n")
            os._exit(128 + number)


def exit_on_sigterm_as_pid_1() -> None:
    """Make SIGTERM end this process, even if it is PID 1 in a container.

    The kernel sends that one no signal for which it has no handler, and the order to stop would be lost.
    """
    if os.getpid() == 1 and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))


@contextmanager
def caught(handler: Callable[[int, Any], object]) -> Iterator[None]:
    """Call a handler at each stop signal within the block; in the main thread, because no other can."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    _watch_forks()
    outer = dict(_caught)
    for number in system.STOP_SIGNALS:
        _caught[number] = signal.signal(number, handler)
    try:
        yield
    finally:
        _let_go()
        for each, before in outer.items():
            _caught[each] = before


def _let_go() -> None:
    while _caught:
        signal.signal(*_caught.popitem())


@cache
def _watch_forks() -> None:
    # Python drops signals that reach a child right after the fork, and a parent that sent SIGTERM would wait
    # forever. So block them until the child is ready.
    system.at_fork(before=_hold_up, after_in_parent=_let_through, after_in_child=_reset_in_child)


def _hold_up() -> None:
    _forking.mask = system.block_signals(_caught)


def _let_through() -> None:
    system.set_signal_mask(_forking.mask)


def _reset_in_child() -> None:
    _let_go()
    _let_through()
