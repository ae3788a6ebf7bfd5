"""Raises ``SoftTimeLimitExceeded`` in a task, also inside ``sleep()`` or a socket's read."""

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from celery.exceptions import SoftTimeLimitExceeded

from django_backwave import system
from django_backwave.worker import clock


def soft_limit(seconds: float | None, exceeded: Callable[[], object]) -> AbstractContextManager[None]:
    """Return a context manager for a task's soft limit. As in Celery, only the main thread gets one."""
    if not seconds or threading.current_thread() is not threading.main_thread():
        return nullcontext()
    return _interrupt_after(seconds, exceeded)


@contextmanager
def _interrupt_after(seconds: float, exceeded: Callable[[], object]) -> Iterator[None]:
    is_over, end = False, clock.monotonic() + float(seconds)

    def interrupt(*_: object) -> None:
        nonlocal is_over
        if not is_over and clock.monotonic() >= end:
            is_over = True
            exceeded()
            raise SoftTimeLimitExceeded

    with system.interrupt_after(interrupt, after=float(seconds)):
        try:
            yield
        finally:
            is_over = True
