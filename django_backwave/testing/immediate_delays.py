"""Keeps real time from making a job due in the immediate mode, so that a slow test has a fast one's result.

A row doesn't show whether its due time ended a delay, or was the time of a requeue or of a parent's end. So
the mode notes which jobs aren't due after each call that may delay one. If such a job is overdue in a later
run, the run hides it from its claims. Time that the test itself has moved counts, as it does in production.
"""

import math
from datetime import datetime, timedelta
from uuid import UUID

from django_backwave.base import frozen_time
from django_backwave.store.database import clock as store_clock
from django_backwave.testing import clock
from django_backwave.testing.store import delayed_jobs

#: Longer delays aren't noted until they are this near to their end, because no test takes so long.
_LONGEST_TEST = timedelta(hours=1)

#: A change of ``seconds_travelled()`` below this may come from reading two clocks one after the other.
_SMALLEST_MOVE_SECONDS = 0.1

#: By database, for each job's id and due time: ``seconds_travelled()`` when the job was last seen waiting.
#: It outlasts the mode, because a test may open several blocks.
_delays: dict[str, dict[tuple[UUID, datetime], float]] = {}


def note_delays(using: str, now: datetime | None = None) -> None:
    """Note the jobs of a database that aren't due yet."""
    now = store_clock.read(using, now)
    if found := delayed_jobs.due_between(now, now + _LONGEST_TEST, using=using):
        noted = _delays.setdefault(using, {})
        noted |= dict.fromkeys(found, frozen_time.seconds_travelled())


def may_have_overdue_jobs(using: str) -> bool:
    """Whether a job of this database was delayed, and the jobs' clock moves by itself."""
    return using in _delays and clock.current_virtual_clock() is None and not frozen_time.stands_still()


class OverdueJobs:
    """The jobs that one run hides, because only real time has made them due."""

    def __init__(self) -> None:
        self._hidden: dict[str, dict[UUID, datetime]] = {}

    def hide(self, using: str, now: datetime) -> None:
        """Hide the jobs that are overdue at this time, until ``restore()``."""
        travelled, delays = frozen_time.seconds_travelled(), _delays[using]
        overdue = {
            job_id: due_at
            for job_id, due_at in delayed_jobs.overdue(now, using=using)
            if abs(travelled - delays.get((job_id, due_at), math.inf)) < _SMALLEST_MOVE_SECONDS
        }
        self._hidden[using] = self._hidden.get(using, {}) | overdue
        delayed_jobs.hide(overdue, using=using)

    def restore(self) -> None:
        """Give the hidden jobs their due times back."""
        for using, due_times in self._hidden.items():
            delayed_jobs.restore(due_times, using=using)
