"""Raises ``SoftTimeLimitExceeded`` in a task, also inside ``sleep()`` or a socket's read."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from celery.exceptions import SoftTimeLimitExceeded


@contextmanager
def soft_limit(seconds: float | None, exceeded: Callable[[], object]) -> Iterator[None]:
    """Surround a task. As in Celery's pools, only the main thread has a soft limit.

    It uses SIGUSR1, as Celery does, which leaves SIGALRM to the task.
    """
    if not seconds or threading.current_thread() is not threading.main_thread():
        yield
        return

    def interrupt(*_: object) -> None:
        if not is_over:
            exceeded()
            raise SoftTimeLimitExceeded

    is_over = False
    timer = threading.Timer(float(seconds), signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1])
    timer.daemon = True
    before = signal.signal(signal.SIGUSR1, interrupt)
    timer.start()
    try:
        yield
    finally:
        is_over = True
        timer.cancel()
        timer.join()  # a signal that came after the handler is gone would end the process
        signal.signal(signal.SIGUSR1, before)
