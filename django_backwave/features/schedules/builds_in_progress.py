"""Tracks which schedules' jobs are being built, so that one hanging key function blocks no other schedule.

A *build* prepares a schedule's job for enqueueing. It calls the project's key function and ``ON_ENQUEUE``
hooks, which may hang. A thread can't be interrupted, so the scheduler abandons a hanging thread and continues
in a new one.
"""

import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

#: A schedule is marked as failing if building its job (calling the key function and hooks) takes this long.
BUILD_TIMEOUT_SECONDS = 30.0

#: The most threads that may be building jobs of one name. The limit is needed because each thread that hangs
#: in a key function or a hook keeps its database connection.
MAX_BUILDS_PER_NAME = 4

#: Once this many jobs are being built in total, the limit per job name drops to one.
ONE_BUILD_PER_NAME_THRESHOLD = 16

#: While this many jobs are being built in total, the scheduler starts building no other job.
MAX_BUILDS = 50


class StillBuilding(Exception):
    """Another thread is building this schedule's job, or too many builds are in progress."""


class KeyOrHookHangs(Exception):
    """A key function or an ``ON_ENQUEUE`` hook has not returned."""


class _JobBuild(NamedTuple):
    job_name: str
    began: float
    thread: int


class JobBuildTracker:
    """Tracks which thread of a worker is building which schedule's job, and since when. Thread-safe."""

    def __init__(self, monotonic: Callable[[], float] = float) -> None:
        """The default clock always returns 0, so that tests don't depend on the machine's speed."""
        self.monotonic = monotonic
        self._running: dict[str, _JobBuild] = {}

    def _builds_with_name(self, job_name: str) -> list[_JobBuild]:
        return [each for each in list(self._running.values()) if each.job_name == job_name]

    def seconds_in_build(self, thread: threading.Thread) -> float:
        """Return for how many seconds a thread has been building a job; 0 if it is not building one."""
        began = (each.began for each in list(self._running.values()) if each.thread == thread.ident)
        return self.monotonic() - min(began, default=self.monotonic())

    @contextmanager
    def track(self, schedule_id: str, job_name: str) -> Iterator[None]:
        """Record that the current thread builds a schedule's job during the ``with`` block.

        Raises StillBuilding if that job is already being built, or too many other jobs are. Raises
        KeyOrHookHangs instead if the blocking thread has exceeded ``BUILD_TIMEOUT_SECONDS``.
        """
        existing, running, began = (
            self._running.get(schedule_id),
            list(self._running.values()),
            self.monotonic(),
        )
        competing = running if len(running) >= MAX_BUILDS else self._builds_with_name(job_name)
        if existing or len(competing) >= (
            MAX_BUILDS_PER_NAME if len(running) < ONE_BUILD_PER_NAME_THRESHOLD else 1
        ):
            raise self._error_for_blocking_build(existing or max(competing, key=lambda each: each.began))
        self._running[schedule_id] = _JobBuild(job_name, began, threading.get_ident())
        try:
            yield
        finally:
            self._running.pop(schedule_id, None)

    def _error_for_blocking_build(self, build: _JobBuild) -> Exception:
        seconds, frame = self.monotonic() - build.began, sys._current_frames().get(build.thread)
        if seconds < BUILD_TIMEOUT_SECONDS:
            return StillBuilding()
        where = "".join(traceback.format_stack(frame, limit=10)) if frame else ""
        return KeyOrHookHangs(
            f"The key function or an ON_ENQUEUE hook of {build.job_name} has not returned for "
            f"{seconds:.0f} s. Give its calls a timeout. It is at:\n{where}"
        )
