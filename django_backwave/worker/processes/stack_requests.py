"""Answers SIGUSR1, with which an operator asks where a process's handlers are.

This module installs no signal handler, so a project's own stays in place. Python writes each signal's number
to its wakeup descriptor, and a thread reads them there. So no other thread has to run, not even the main one.
"""

import logging
import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from django_backwave import system
from django_backwave.worker.reporting.dropped_reports import call_with_timeout

#: A log line's template and arguments.
type LogLine = tuple[str, tuple[object, ...]]

#: An answer that the log handlers have not written within this time goes to standard error.
LOG_TIMEOUT_SECONDS = 2.0

#: How long the end of ``answering_stack_requests`` waits for an answer that is under way.
END_TIMEOUT_SECONDS = 1.0

#: This byte ends the thread. No signal has the number 0.
_END = b"\0"


@contextmanager
def answering_stack_requests(answer: Callable[[], None]) -> Iterator[None]:
    """Call ``answer`` in a thread after each SIGUSR1. Use this inside ``handling_stop_signals``.

    It does nothing outside the main thread, or if the caller uses the wakeup descriptor, as asyncio may.
    """
    with ExitStack() as cleanup:
        if system.STACK_REQUEST_SIGNAL is not None and _is_wakeup_descriptor_free():
            reader, writer = os.pipe()
            cleanup.callback(os.close, writer)
            os.set_blocking(writer, False)
            thread = threading.Thread(
                target=_answer_requests, args=[reader, answer], name="backwave-stack-requests", daemon=True
            )
            thread.start()
            cleanup.callback(_end_thread, thread, writer)
            # A handler's forks don't keep this setting, because asyncio resets it after each fork.
            signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
            cleanup.callback(signal.set_wakeup_fd, -1)
        yield


def log_answer(logger: logging.Logger, lines: list[LogLine]) -> None:
    """Log an answer. If the log level hides it, or a log handler hangs, write it to standard error."""

    def log_lines() -> None:
        for template, args in lines:
            logger.warning(template, *args)

    if not (logger.isEnabledFor(logging.WARNING) and call_with_timeout(log_lines, LOG_TIMEOUT_SECONDS)):
        with suppress(OSError):  # standard error is gone
            for template, args in lines:
                os.write(2, f"WARNING {template % args}\n".encode(errors="backslashreplace"))


def _is_wakeup_descriptor_free() -> bool:
    if threading.current_thread() is not threading.main_thread():
        return False
    if (descriptor := signal.set_wakeup_fd(-1)) != -1:  # Python has no function that only reads it
        signal.set_wakeup_fd(descriptor)
    return descriptor == -1


def _answer_requests(reader: int, answer: Callable[[], None]) -> None:
    with open(reader, "rb", buffering=0) as pipe:
        while (numbers := pipe.read(4096)) and _END not in numbers:
            if system.STACK_REQUEST_SIGNAL in list(numbers):
                try:
                    answer()
                except Exception:  # the pipe must keep its reader
                    traceback.print_exc()


def _end_thread(thread: threading.Thread, writer: int) -> None:
    with suppress(OSError):  # closing the pipe would not do, because a handler's forks keep it open
        os.write(writer, _END)
    thread.join(END_TIMEOUT_SECONDS)
