"""Clears an event loop that a handler has left running in its thread.

Playwright's sync API leaves one if a handler fails between ``start()`` and ``stop()``. Django then treats the
thread as an async context: it hides the thread's connections, and refuses every query.
"""

import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from django_backwave.logs import get_logger

logger = get_logger("worker")


class _ThreadState(threading.local):
    needs_replacing = False


_thread = _ThreadState()


def clear_running_loop(name: str) -> None:
    """Clear any loop that the job called ``name`` has left running. Call this as soon as its handler ends."""
    # With DJANGO_ALLOW_ASYNC_UNSAFE, Django works despite a running loop, so a handler may keep one.
    if asyncio._get_running_loop() is not None and not os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE"):
        _clear_loop_and_warn(name)


@contextmanager
def restoring_running_loop(name: str) -> Iterator[None]:
    """Restore the thread's running loop, or its lack of one, after the block.

    Use this inside a transaction. Django finds the transaction's connection only under the same loop as when
    the transaction began.
    """
    before = asyncio._get_running_loop()
    try:
        yield
    finally:
        if before is None and asyncio._get_running_loop() is not None:
            _clear_loop_and_warn(name)
        elif asyncio._get_running_loop() is not before:  # the handler has stopped a loop that ran before
            asyncio._set_running_loop(before)
            _thread.needs_replacing = True


def _clear_loop_and_warn(name: str) -> None:
    asyncio._set_running_loop(None)
    _thread.needs_replacing = True
    logger.warning(
        "action=loop_left_running name=%s thread=%s: the handler left an event loop running in its thread. "
        "Stop what it starts, such as Playwright, in a with or finally block",
        name,
        threading.current_thread().name,
    )


def replace_this_thread(*, even_if_main: bool = False) -> None:
    """Give the slot a new thread for its next job. The main thread usually stays, as handlers rely on it."""
    _thread.needs_replacing |= even_if_main or threading.current_thread() is not threading.main_thread()


def thread_needs_replacing() -> bool:
    """Whether this thread must not be reused, because a job has left state in it.

    That is the state of a library whose event loop still ran, a tenant, or what a signal's receiver has set.
    """
    return _thread.needs_replacing


def run_with_thread_replacement(work: Callable[[], None]) -> None:
    """Call ``work``. Whenever it returns and its thread needs replacing, call it again in a new thread.

    The original thread stays alive and waits meanwhile, because the worker exits if that thread ends.
    """
    needs_new_thread = threading.Event()

    def run() -> None:
        work()
        if thread_needs_replacing():
            needs_new_thread.set()

    run()
    while needs_new_thread.is_set():
        needs_new_thread.clear()
        thread = threading.Thread(target=run, name=threading.current_thread().name, daemon=True)
        thread.start()
        thread.join()
