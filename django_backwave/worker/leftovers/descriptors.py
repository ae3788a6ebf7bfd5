"""Tells a leak of file descriptors from a shortage that passes."""

import math
from collections.abc import Callable, Hashable, Set

from django_backwave import system
from django_backwave.worker import clock
from django_backwave.worker.processes import memory

#: A process that can open fewer files than this is short of descriptors.
SPARE_DESCRIPTORS = 32

#: A shortage must outlast the attempts that may have caused it by this long. A failed handler's variables,
#: and so its files, live until its error has been reported.
CONFIRM_AFTER_SECONDS = 1.0

#: If attempts still fail after this long, the shortage is not passing, even if a running job may cause it.
MAX_SHORTAGE_SECONDS = 60.0

#: After a failure during a shortage, a worker starts no job for this long, because a leak would fail a whole
#: backlog. By then a check has ended the hold, or has extended it to ``MAX_SHORTAGE_SECONDS``.
HOLD_JOBS_SECONDS = 3.0

#: The format of the log line. Its values are the kind of process, and what happens next.
LEAK_LOG_LINE = (
    "action=descriptors_leaked process=%s: jobs have left almost as many files and sockets open as "
    "`ulimit -n` allows. %s"
)


class SpareDescriptors:
    """Checks whether the process can still open files."""

    def __init__(self) -> None:
        # Then no job is to blame, and a new process would be no better.
        self._was_short_at_start = system.lacks_descriptors(SPARE_DESCRIPTORS)

    def seem_short(self) -> bool:
        """Whether descriptors are short, although garbage may hold them. Thread-safe."""
        return not self._was_short_at_start and system.lacks_descriptors(SPARE_DESCRIPTORS)

    def are_short(self, *, must_collect: bool = False) -> bool:
        """Whether descriptors are short, even after a garbage collection if there is time for one."""
        if not self.seem_short():
            return False
        memory.collect_garbage(is_urgent=must_collect)
        return system.lacks_descriptors(SPARE_DESCRIPTORS)


class LeakDetector:
    """Follows a shortage from a failed attempt until it passes. Without a failure, it counts nothing.

    ``running`` returns the attempts that may hold descriptors of this process.
    """

    def __init__(self, running: Callable[[], Set[Hashable]] = frozenset) -> None:
        self._running = running
        self._spare = SpareDescriptors()
        self._has_new_failure = False
        self._short_since: float | None = None
        self._suspects: Set[Hashable] = frozenset()  # the attempts that have run since the shortage began
        self._suspect_seen_at = 0.0
        self.has_leak = False
        self.holds_jobs_until = -math.inf

    def record_failure(self) -> bool:
        """Make the next ``check`` count the descriptors, and return whether they seem short. Thread-safe."""
        if seem_short := self._spare.seem_short():
            self._hold_jobs(until=clock.monotonic() + HOLD_JOBS_SECONDS)
        self._has_new_failure = True
        return seem_short

    def check(self) -> bool:
        """Update ``has_leak``, and return whether it has just become true. Call this regularly."""
        if not self._has_new_failure and self._short_since is None:
            return False
        has_new_failure, self._has_new_failure = self._has_new_failure, False
        if not self._spare.are_short():
            self._short_since, self.has_leak, self.holds_jobs_until = None, False, -math.inf
            return False
        if self.has_leak or not self._has_shortage_lasted(has_new_failure=has_new_failure):
            return False
        self.has_leak = self._spare.are_short(must_collect=True)
        return self.has_leak

    def _hold_jobs(self, *, until: float) -> None:
        self.holds_jobs_until = max(self.holds_jobs_until, until)

    def _has_shortage_lasted(self, *, has_new_failure: bool) -> bool:
        now, running = clock.monotonic(), self._running()
        if self._short_since is None:
            self._short_since, self._suspects, self._suspect_seen_at = now, running, now
        self._hold_jobs(until=self._short_since + MAX_SHORTAGE_SECONDS)
        if self._suspects:
            self._suspects, self._suspect_seen_at = self._suspects & running, now
        has_outlasted_suspects = now - self._suspect_seen_at >= CONFIRM_AFTER_SECONDS
        if not running:
            return has_outlasted_suspects
        # A busy worker may never be idle, so it is enough that attempts go on failing.
        is_overlong = now - self._short_since >= MAX_SHORTAGE_SECONDS
        return has_new_failure and (has_outlasted_suspects or is_overlong)
