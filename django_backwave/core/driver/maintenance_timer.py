"""Schedules a worker's sweeps and prunes, and the release of jobs from a claim whose reply was lost."""

from collections.abc import Callable, Collection
from typing import NamedTuple

from django_backwave.core.protocol import Command, MaintenanceTask, ReleaseUnknown
from django_backwave.core.work import AttemptKey


class TaskTiming(NamedTuple):
    """When a maintenance task is due, in seconds."""

    every: float  # the approximate interval between runs
    again: float  # the interval after a run that left work undone
    first: float  # the first run is within this time of the worker's start


SWEEP = MaintenanceTask("Sweep")
PRUNE = MaintenanceTask("Prune")

#: Every worker runs these tasks. ``worker/maintenance/tasks.py`` implements them.
MAINTENANCE_TASKS = {
    SWEEP: TaskTiming(every=4.0, again=0.0, first=0.0),
    PRUNE: TaskTiming(every=300.0, again=1.0, first=60.0),
}

#: Seconds before a locked row is tried again.
LOCKED_RETRY_SECONDS = 0.25


class MaintenanceTimer:
    """Schedules the maintenance tasks, and the release of jobs that the worker has leased unknowingly.

    A command is not sent again while it is still in progress.
    """

    def __init__(self, now: float, random: Callable[[], float]) -> None:
        """Schedule the first run of each maintenance task. ``random`` draws a number in [0, 1)."""
        self._random = random
        self._under_way: set[MaintenanceTask] = set()
        self._due = {
            task: now + timing.first * random() if timing.first else now
            for task, timing in MAINTENANCE_TASKS.items()
        }
        self.releasing = False
        self._doubt_until = now
        self._release_wanted = False
        self._release_at = now

    def start_due_tasks(self, now: float) -> list[MaintenanceTask]:
        """Mark the tasks that are due as in progress, and return them."""
        due = [task for task, at in self._due.items() if now >= at and task not in self._under_way]
        for task in due:
            self._due[task] = now + MAINTENANCE_TASKS[task].every * (0.75 + 0.5 * self._random())
            self._under_way.add(task)
        return due

    def task_due_times(self) -> list[float]:
        """Return the due time of each task that is not in progress."""
        return [at for task, at in self._due.items() if task not in self._under_way]

    def record_done(self, now: float, command: MaintenanceTask | ReleaseUnknown, *, more: bool) -> None:
        """Record that a command has finished. With ``more``, it left work undone and runs again soon."""
        if isinstance(command, MaintenanceTask):
            self._under_way.discard(command)
            if more:
                self._due[command] = now + MAINTENANCE_TASKS[command].again
        else:
            self.releasing = False
            if more:
                self._release_wanted, self._release_at = True, now + LOCKED_RETRY_SECONDS

    def record_failure(self, command: MaintenanceTask | ReleaseUnknown) -> None:
        """Record a failed command. ``ReleaseUnknown`` is retried; a task waits for its next regular run."""
        if isinstance(command, MaintenanceTask):
            self._under_way.discard(command)
        else:
            self.releasing, self._release_wanted = False, True

    # A claim whose reply was lost may have leased jobs to this worker. ``ReleaseUnknown`` returns these jobs
    # to their queues. It must not run during another claim, or it would release that claim's jobs too.

    def record_unanswered_claim(self, until: float) -> None:
        """Record a claim that got no reply but may commit up to ``until``; schedule its jobs' release."""
        self._doubt_until = until
        self._release_wanted = True

    def is_claim_in_doubt(self, now: float) -> bool:
        """Whether a claim whose answer was lost may still commit."""
        return now < self._doubt_until

    def request_release(self) -> None:
        """Schedule a command that releases the jobs that are leased to this worker without its knowledge."""
        self._release_wanted = True

    @property
    def release_pending(self) -> bool:
        """Whether a ``ReleaseUnknown`` command is scheduled or in progress."""
        return self._release_wanted or self.releasing

    def start_due_release(self, now: float, known: Collection[AttemptKey]) -> list[Command]:
        """Return a list with a ``ReleaseUnknown`` if one is due. The ``known`` attempts keep their leases."""
        if not self._release_wanted or self.releasing or now < self._release_at:
            return []
        self._release_wanted = False
        self.releasing = True
        return [ReleaseUnknown(frozenset(known))]

    def release_due_times(self, now: float) -> list[float]:
        """Return when the next release is due, as a list that is empty if none is waiting."""
        due = self._release_wanted and not self.releasing
        return [max(now, self._release_at)] if due else []
