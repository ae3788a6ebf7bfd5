"""The slots: each runs one attempt at a time, in a thread or on the event loop. Prefetched attempts wait.

The thread that ends an attempt starts the next one, without asking the poller. Until then, a waiting attempt
can be withdrawn.
"""

import threading
from collections import deque
from collections.abc import Callable, Collection
from functools import partial

from django_backwave.core.protocol import Report
from django_backwave.core.work import AttemptKey
from django_backwave.worker.running.coroutines import Coroutines
from django_backwave.worker.running.execution import Execution
from django_backwave.worker.running.threads import HandlerThreads


class Slots:
    """Runs attempts in the order in which they are submitted, a bounded number at once."""

    def __init__(self, count: int, *, finished: Callable[[Report], None]) -> None:
        self._finished = finished
        self._lock = threading.Lock()
        self._free = count
        self._waiting: deque[Execution] = deque()
        self._handlers = HandlerThreads(count, ended=partial(self._next, on_loop=False))
        self._coroutines = Coroutines(ended=partial(self._next, on_loop=True))

    def start(self) -> list[threading.Thread]:
        """Start the threads and return them."""
        self._handlers.start()
        self._coroutines.start()
        return [*self._handlers.threads, self._coroutines.thread]

    def stop(self) -> None:
        """End each thread once its handler has ended."""
        self._handlers.stop()
        self._coroutines.stop()

    def submit(self, *executions: Execution) -> None:
        """Run attempts, each when a slot is free. Safe from any thread."""
        with self._lock:
            at_once = executions[: self._free]
            self._waiting.extend(executions[self._free :])
            self._free -= len(at_once)
        for execution in at_once:
            self._begin(execution)

    def withdraw(self, keys: Collection[AttemptKey]) -> list[Execution]:
        """Remove and return those of these attempts that still wait for a slot."""
        with self._lock:
            waiting = list(self._waiting)
            back = [execution for execution in waiting if execution.job.key in keys]
            self._waiting = deque(execution for execution in waiting if execution.job.key not in keys)
        return back

    def _begin(self, execution: Execution) -> None:
        if execution.is_async:
            self._coroutines.submit(execution)
        else:
            self._handlers.submit(execution)

    def _next(self, report: Report, *, on_loop: bool) -> Execution | None:
        """Give a slot that has become free to the next attempt, and return that if the caller can run it."""
        self._finished(report)  # first, so that the driver hears of this end before the next start
        with self._lock:
            if not self._waiting:
                self._free += 1
                return None
            execution = self._waiting.popleft()
        if execution.is_async is on_loop:
            return execution
        self._begin(execution)
        return None
