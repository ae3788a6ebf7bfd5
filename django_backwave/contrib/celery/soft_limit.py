"""Raises ``SoftTimeLimitExceeded`` in a task, also inside ``sleep()`` or a socket's read."""

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from celery.exceptions import SoftTimeLimitExceeded

from django_backwave import system
from django_backwave.worker import clock


def soft_limit(seconds: float | None, on_exceeded: Callable[[], object]) -> AbstractContextManager[None]:
    """Return a context manager that raises ``SoftTimeLimitExceeded`` in its block after ``seconds``.

    ``on_exceeded`` is called just before that. As in Celery, the limit only works in the main thread.
    """
    if not seconds or threading.current_thread() is not threading.main_thread():
        return nullcontext()
    return _interrupt_after(seconds, on_exceeded)


@contextmanager
def _interrupt_after(seconds: float, on_exceeded: Callable[[], object]) -> Iterator[None]:
    is_over, end = False, clock.monotonic() + float(seconds)

    def interrupt(*_: object) -> None:
        nonlocal is_over
        if not is_over and clock.monotonic() >= end:
            is_over = True
            on_exceeded()
            raise SoftTimeLimitExceeded

    with system.interrupt_after(interrupt, after=float(seconds)):
        try:
            yield
        finally:
            is_over = True
