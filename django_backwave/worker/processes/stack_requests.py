"""Answers SIGUSR1, with which an operator asks where a process's handlers are.

The signal's handler only wakes a thread, because the interrupted main thread may hold any lock. Python's
wakeup descriptor is left to asyncio and trio, which a task in the main thread may use.
"""

import logging
import os
import queue
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial

from django_backwave import system
from django_backwave.worker.processes import signals
from django_backwave.worker.reporting.dropped_reports import call_with_timeout

#: A log line's template and arguments.
type LogLine = tuple[str, tuple[object, ...]]

#: An answer that the log handlers have not written within this time goes to standard error.
LOG_TIMEOUT_SECONDS = 2.0

#: How long the end of ``answering_stack_requests`` waits for an answer that is under way.
END_TIMEOUT_SECONDS = 1.0


@contextmanager
def answering_stack_requests(answer: Callable[[], None]) -> Iterator[None]:
    """Call ``answer`` in a thread after each SIGUSR1. Use this inside ``handling_stop_signals``.

    It does nothing where ``signals.add_handler`` can't handle the signal.
    """
    requests: queue.SimpleQueue[bool] = queue.SimpleQueue()  # False ends the thread
    number = system.STACK_REQUEST_SIGNAL
    if number is None or not signals.add_handler(number, partial(requests.put, True)):
        yield
        return
    thread = threading.Thread(
        target=_answer_requests, args=[requests, answer], name="backwave-stack-requests", daemon=True
    )
    thread.start()
    try:
        yield
    finally:
        requests.put(False)
        thread.join(END_TIMEOUT_SECONDS)


def passing_on_stack_requests(pass_on: Callable[[], None]) -> AbstractContextManager[None]:
    """Call ``pass_on`` after each SIGUSR1, unless that would run the project's own handler in each worker."""
    number = system.STACK_REQUEST_SIGNAL
    if number is None or not signals.is_unused_by_project(number):
        return nullcontext()
    return answering_stack_requests(pass_on)


def log_answer(logger: logging.Logger, lines: list[LogLine]) -> None:
    """Log an answer. If the log level hides it, or a log handler hangs, write it to standard error."""

    def log_lines() -> None:
        for template, args in lines:
            logger.warning(template, *args)

    if not (logger.isEnabledFor(logging.WARNING) and call_with_timeout(log_lines, LOG_TIMEOUT_SECONDS)):
        with suppress(OSError):  # standard error is gone
            for template, args in lines:
                os.write(2, f"WARNING {template % args}\n".encode(errors="backslashreplace"))


def _answer_requests(requests: queue.SimpleQueue[bool], answer: Callable[[], None]) -> None:
    # All requests that have arrived during one answer share the next.
    while all([requests.get(), *(requests.get() for _ in range(requests.qsize()))]):
        try:
            answer()
        except Exception:  # later requests need this thread
            traceback.print_exc()
