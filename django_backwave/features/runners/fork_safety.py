"""Finds locks held by other threads. Those threads don't exist in a fork, so the locks would stay held there.

Only Python's locks can be detected, not locks that are private to C code.
"""

import gc
import sys
import threading
import traceback
from collections import deque
from typing import Any

_LOCK_TYPES = type(threading.Lock()), type(threading.RLock())


def other_thread_names() -> list[str]:
    """Return the names of the threads besides this one."""
    return [each.name for each in threading.enumerate() if each is not threading.current_thread()]


class LockSnapshot:
    """A list of all lock objects in this process, to check after a fork whether any of them is held.

    Create it just before the fork, and query it in the child. Searching for the locks in the child would
    change every object's reference count, and so copy all the memory that it shares with its parent.
    """

    def __init__(self) -> None:
        gc.unfreeze()  # ``gc.get_objects()`` omits frozen objects
        found = [
            each for each in gc.get_objects() if issubclass(type(each), (*_LOCK_TYPES, threading.Condition))
        ]
        self._conditions = [each for each in found if isinstance(each, threading.Condition)]
        self._locks = [each for each in found if not isinstance(each, threading.Condition)]
        stacks = [frame for thread, frame in sys._current_frames().items() if thread != threading.get_ident()]
        # An import that is running in another thread counts as a held lock, because it locks its module.
        self._is_importing = any(
            frame.f_code.co_name == "<module>" for each in stacks for frame, _ in traceback.walk_stack(each)
        )

    def any_is_held(self) -> bool:
        """Whether any lock is held, or another thread was in the middle of an import."""
        # The locks that ``Condition.wait()`` creates and holds for each waiting thread are harmless.
        waiters = [each for one in self._conditions for each in vars(one).values() if isinstance(each, deque)]
        harmless = {id(each) for group in waiters for each in group}
        return self._is_importing or any(_is_held(each) for each in self._locks if id(each) not in harmless)


def _is_held(lock: Any) -> bool:
    if is_free := lock.acquire(blocking=False):
        lock.release()
    return not is_free
