"""Raises ``SoftTimeLimitExceeded`` in a task, also inside ``sleep()`` or a socket's read."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from celery.exceptions import SoftTimeLimitExceeded

from django_backwave.worker import clock

#: Seconds of processor time between two checks of the limit.
CHECK_EVERY = 0.25


def soft_limit(seconds: float | None, exceeded: Callable[[], object]) -> AbstractContextManager[None]:
    """Surround a task. As in Celery's pools, only the main thread has a soft limit.

    It uses SIGUSR1, as Celery does, which leaves SIGALRM to the task.
    """
    if not seconds or threading.current_thread() is not threading.main_thread():
        return nullcontext()
    return _interrupting(seconds, exceeded)


@contextmanager
def _interrupting(seconds: float, exceeded: Callable[[], object]) -> Iterator[None]:
    is_over, end = False, clock.monotonic() + float(seconds)

    def interrupt(*_: object) -> None:
        nonlocal is_over
        if not is_over and clock.monotonic() >= end:
            is_over = True
            exceeded()
            raise SoftTimeLimitExceeded

    timer = threading.Timer(float(seconds), signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1])
    timer.daemon = True
    before = {number: signal.signal(number, interrupt) for number in (signal.SIGUSR1, signal.SIGVTALRM)}
    # The timer's thread can't run while the task keeps the interpreter lock, as in a regular expression. Such
    # a task uses the processor, so a timer of processor time checks too.
    profiler = signal.setitimer(signal.ITIMER_VIRTUAL, CHECK_EVERY, CHECK_EVERY)
    timer.start()
    try:
        yield
    finally:
        is_over = True
        timer.cancel()
        timer.join()  # a signal that came after the handler is gone would end the process
        signal.setitimer(signal.ITIMER_VIRTUAL, *profiler)
        for number, handler in before.items():
            signal.signal(number, handler)
