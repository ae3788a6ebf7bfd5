"""Knows which schedules' jobs are being built, so that a key function or hook that hangs stops no other.

A thread can't be interrupted. The timekeeper leaves it behind, and goes on in a new one.
"""

import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from django_backwave.worker import clock

#: Seconds after which a build that has not ended makes its schedule fail.
HANGS_AFTER = 30.0

#: The builds of one job name that may be left behind. Its other schedules then wait, or fail with them.
MOST_OF_A_NAME = 8


class StillBuilding(Exception):
    """Another thread is building this job, or too many like it."""


class KeyOrHookHangs(Exception):
    """A key function or an ``ON_ENQUEUE`` hook has not returned."""


class _Build(NamedTuple):
    job_name: str
    began: float
    thread: int


class Builds:
    """The builds under way in one worker, by the schedule's id. Safe from any thread."""

    def __init__(self, monotonic: Callable[[], float] = clock.monotonic) -> None:
        self._monotonic = monotonic
        self._running: dict[str, _Build] = {}

    def __len__(self) -> int:
        return len(self._running)

    def seconds_of(self, thread: threading.Thread) -> float:
        """Return for how long a thread has been in a build; 0 if it is in none."""
        began = (each.began for each in list(self._running.values()) if each.thread == thread.ident)
        return self._monotonic() - min(began, default=self._monotonic())

    @contextmanager
    def of(self, schedule_id: str, job_name: str) -> Iterator[None]:
        """Note a build during the block. Raises StillBuilding or KeyOrHookHangs if one is in the way."""
        alike = [each for each in list(self._running.values()) if each.job_name == job_name]
        own = self._running.get(schedule_id)
        if own or len(alike) >= MOST_OF_A_NAME:
            raise self._refusal(own or max(alike, key=lambda each: each.began))
        self._running[schedule_id] = _Build(job_name, self._monotonic(), threading.get_ident())
        try:
            yield
        finally:
            self._running.pop(schedule_id, None)

    def _refusal(self, build: _Build) -> Exception:
        seconds, frame = self._monotonic() - build.began, sys._current_frames().get(build.thread)
        if seconds < HANGS_AFTER:
            return StillBuilding()
        where = "".join(traceback.format_stack(frame, limit=10)) if frame else ""
        return KeyOrHookHangs(
            f"The key function or an ON_ENQUEUE hook of {build.job_name} has not returned for "
            f"{seconds:.0f} s. Give its calls a time-out. It is at:\n{where}"
        )
