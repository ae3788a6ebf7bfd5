"""The signals that a worker catches, in its own process and not in those that its handlers fork."""

from __future__ import annotations

import os
import signal
import threading
from contextlib import contextmanager
from functools import cache
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

#: Seconds after the first signal in which others belong to the same order. Who signals all processes, as
#: systemd does by default, reaches a worker twice if a wrapper such as ``uv run`` passes on what it gets.
ONE_ORDER = 1.0

#: What is caught, each with what it did before.
_caught: dict[int, Any] = {}
_forking = threading.local()


def make_mortal() -> None:
    """Let SIGTERM end this process from now on also if it is the first one of a container.

    The kernel sends that one no signal for which it has no handler, and the order to stop would be lost.
    """
    if os.getpid() == 1 and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))


@contextmanager
def caught(handler: Callable[[int, Any], object]) -> Iterator[None]:
    """Call a handler at SIGTERM and SIGINT within the block; in the main thread, for no other can."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    _watch_forks()
    outer = dict(_caught)
    for number in (signal.SIGTERM, signal.SIGINT):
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
    # Whoever terminates a process that he has forked waits for its end. Python forgets signals that come
    # before a child has put itself in order, so they are held up for so long.
    os.register_at_fork(before=_hold_up, after_in_parent=_let_through, after_in_child=_begin_anew)


def _hold_up() -> None:
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _caught)


def _let_through() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _begin_anew() -> None:
    _let_go()
    _let_through()
