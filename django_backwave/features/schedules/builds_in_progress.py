"""Tracks the jobs being built, so that a hanging key function or hook blocks no other schedule.

A thread can't be interrupted, so the scheduler abandons a hanging thread and continues in a new one.
"""

import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

#: A build that takes longer than this makes its schedule fail.
BUILD_TIMEOUT_SECONDS = 30.0

#: The most builds in progress for one job name. Each abandoned build keeps a thread and a connection.
MAX_BUILDS_PER_NAME = 4

#: From this many builds in total, each job name may have only one.
STRICT_LIMIT_THRESHOLD = 16

#: At this many builds in total, no further job is built.
MAX_BUILDS = 50


class StillBuilding(Exception):
    """Another thread is building this schedule's job, or too many builds are in progress."""


class KeyOrHookHangs(Exception):
    """A key function or an ``ON_ENQUEUE`` hook has not returned."""


class _Build(NamedTuple):
    job_name: str
    began: float
    thread: int


class BuildTracker:
    """The builds in progress in one worker, by schedule id. Thread-safe."""

    def __init__(self, monotonic: Callable[[], float] = float) -> None:
        """The default clock always returns 0, so that tests don't depend on the machine's speed."""
        self.monotonic = monotonic
        self._running: dict[str, _Build] = {}

    def _builds_with_name(self, job_name: str) -> list[_Build]:
        return [each for each in list(self._running.values()) if each.job_name == job_name]

    def seconds_in_build(self, thread: threading.Thread) -> float:
        """Return for how long a thread has been in a build; 0 if it is in none."""
        began = (each.began for each in list(self._running.values()) if each.thread == thread.ident)
        return self.monotonic() - min(began, default=self.monotonic())

    @contextmanager
    def track(self, schedule_id: str, job_name: str) -> Iterator[None]:
        """Track a build during the block. Raises StillBuilding or KeyOrHookHangs if others block it."""
        own, running, began = self._running.get(schedule_id), list(self._running.values()), self.monotonic()
        alike = running if len(running) >= MAX_BUILDS else self._builds_with_name(job_name)
        if own or len(alike) >= (MAX_BUILDS_PER_NAME if len(running) < STRICT_LIMIT_THRESHOLD else 1):
            raise self._error_for_blocking_build(own or max(alike, key=lambda each: each.began))
        self._running[schedule_id] = _Build(job_name, began, threading.get_ident())
        try:
            yield
        finally:
            self._running.pop(schedule_id, None)

    def _error_for_blocking_build(self, build: _Build) -> Exception:
        seconds, frame = self.monotonic() - build.began, sys._current_frames().get(build.thread)
        if seconds < BUILD_TIMEOUT_SECONDS:
            return StillBuilding()
        where = "".join(traceback.format_stack(frame, limit=10)) if frame else ""
        return KeyOrHookHangs(
            f"The key function or an ON_ENQUEUE hook of {build.job_name} has not returned for "
            f"{seconds:.0f} s. Give its calls a timeout. It is at:\n{where}"
        )
