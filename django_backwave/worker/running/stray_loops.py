"""Frees a thread of the event loop that a handler has left running in it.

Playwright's sync API does that if a handler fails between ``start()`` and ``stop()``. Django then takes the
thread for a coroutine: it hides the thread's connections, and refuses every query.
"""

import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from django_backwave.logs import get_logger

logger = get_logger("worker")


class _Thread(threading.local):
    is_spoiled = False


_thread = _Thread()


def clear(name: str) -> None:
    """Clear a loop that the handler of this name has left running. Call this as soon as the handler ends."""
    # With that variable Django works beside a loop, and a handler may keep one on purpose.
    if asyncio._get_running_loop() is not None and not os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE"):
        _clear(name)


@contextmanager
def same_loop(name: str) -> Iterator[None]:
    """Restore the thread's running loop, or its lack of one, after the block.

    Use it inside a transaction. Django finds the transaction's connection only under the loop that it began
    with.
    """
    before = asyncio._get_running_loop()
    try:
        yield
    finally:
        if before is None and asyncio._get_running_loop() is not None:
            _clear(name)
        elif asyncio._get_running_loop() is not before:  # the handler has stopped a loop that was kept
            asyncio._set_running_loop(before)
            _thread.is_spoiled = True


def _clear(name: str) -> None:
    asyncio._set_running_loop(None)
    _thread.is_spoiled = True
    logger.warning(
        "action=loop_left_running name=%s thread=%s: the handler left an event loop running in its thread. "
        "Stop what it starts, such as Playwright, in a with or finally block",
        name,
        threading.current_thread().name,
    )


def is_spoiled() -> bool:
    """Whether this thread should be replaced: the library that owns the loop still has its state there."""
    return _thread.is_spoiled


def replacing_spoiled(work: Callable[[], None]) -> None:
    """Call ``work``. Whenever it returns from a spoiled thread, call it again in a new one.

    This thread waits meanwhile, so that whoever watches it need not know of the others.
    """
    spoiled = threading.Event()

    def run() -> None:
        work()
        if is_spoiled():
            spoiled.set()

    run()
    while spoiled.is_set():
        spoiled.clear()
        thread = threading.Thread(target=run, name=threading.current_thread().name, daemon=True)
        thread.start()
        thread.join()
