"""The signals that a worker catches, in its own process and not in those that its handlers fork."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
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
    """Remembers the first signal, and ends the process at a second one, after calling ``before_exit``.

    A second SIGTERM may come from a script, so it does nothing while ``would_lose_job``.
    """

    def __init__(
        self,
        before_exit: Callable[[], None] = lambda: None,
        *,
        would_lose_job: Callable[[], bool] = lambda: False,
    ) -> None:
        self.first: signal.Signals | None = None
        self._first_at: float | None = None
        self._before_exit = before_exit
        self._would_lose_job = would_lose_job

    def __call__(self, number: int, _frame: object) -> None:
        """Take no lock: a signal can interrupt the main thread while it holds any."""
        self.first = self.first or signal.Signals(number)
        if number in system.OTHER_STOP_SIGNALS:
            return
        if self._first_at is None:
            self._first_at = clock.monotonic()
        elif clock.monotonic() - self._first_at < SAME_SIGNAL_WITHIN:
            return
        elif number == signal.SIGTERM and self._would_lose_job():
            _say(b"action=signal_ignored reason=second_signal: a job would be lost. SIGINT ends the worker\n")
        else:
            self._before_exit()
            _say(b"action=worker_killed reason=second_signal\n")
            os._exit(128 + number)


def _say(line: bytes) -> None:
    with suppress(OSError):  # the terminal or the pipe is gone
        os.write(2, line)


def stop_signals() -> list[signal.Signals]:
    """Return the signals that stop this process: not those that the project handles, or nohup ignores."""
    others = [
        each for each in system.OTHER_STOP_SIGNALS if each in _caught or system.has_default_action(each)
    ]
    return [*system.STOP_SIGNALS, *others]


def ignore_user_signals() -> list[signal.Signals]:
    """Make those harmless that the project doesn't handle, and return them. Only the main thread can.

    They are caught, because subprocesses would inherit SIG_IGN, with which ``xvfb-run`` hangs.
    """
    if threading.current_thread() is not threading.main_thread():
        return []
    unused = list(filter(system.has_default_action, system.USER_SIGNALS))
    for number in unused:
        system.catch_without_effect(number)
    return unused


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
    ignored = ignore_user_signals()
    for number in stop_signals():
        _caught[number] = signal.signal(number, handler)
    try:
        yield
    finally:
        _let_go()
        for number in ignored:
            signal.signal(number, signal.SIG_DFL)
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
