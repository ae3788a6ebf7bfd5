"""Finds the locks that other threads hold. A fork lacks those threads, so nothing would release them there.

Only Python's locks can be seen, and not those that C code keeps to itself.
"""

import gc
import sys
import threading
import traceback
from collections import deque
from typing import Any

_KINDS = type(threading.Lock()), type(threading.RLock())


def other_threads() -> list[str]:
    """Return the names of the threads besides this one."""
    return [each.name for each in threading.enumerate() if each is not threading.current_thread()]


class Locks:
    """All locks of this process. Make it just before a fork, and ask it in the fork, where nothing moves.

    To search for the locks there would write to every object, and so copy every page.
    """

    def __init__(self) -> None:
        gc.unfreeze()  # or the search would miss what is frozen
        found = [each for each in gc.get_objects() if issubclass(type(each), (*_KINDS, threading.Condition))]
        self._conditions = [each for each in found if isinstance(each, threading.Condition)]
        self._locks = [each for each in found if not isinstance(each, threading.Condition)]
        stacks = [frame for thread, frame in sys._current_frames().items() if thread != threading.get_ident()]
        # A module is locked until its import has ended.
        self._is_importing = any(
            frame.f_code.co_name == "<module>" for each in stacks for frame, _ in traceback.walk_stack(each)
        )

    def any_is_held(self) -> bool:
        """Whether one is held, or a thread was in the middle of an import."""
        # Two kinds guard nothing: that on which a thread waits in a condition's line, and, before Python
        # 3.13, that which stands for a thread's life.
        lines = [each for one in self._conditions for each in vars(one).values() if isinstance(each, deque)]
        harmless = {id(each) for group in (*lines, vars(threading.main_thread()).values()) for each in group}
        return self._is_importing or any(_is_held(each) for each in self._locks if id(each) not in harmless)


def _is_held(lock: Any) -> bool:
    if is_free := lock.acquire(blocking=False):
        lock.release()
    return not is_free
