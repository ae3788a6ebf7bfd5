"""Limits for a run, and the oracle `places`: no more jobs run than is allowed.

A lost place fails `liveness`.
"""

from collections import Counter
from types import SimpleNamespace

from django_backwave import Limit
from tests.simulation.graph import RUNNING, WAITING

LIMITS = {"plain": Limit("plain", at_once=2), "new": Limit("new", at_once=1, starts=2, per=1)}

TASKS = [
    SimpleNamespace(job_name=name, module_path=name, aliases=(), limit=limit, turns=None)
    for name, limit in LIMITS.items()
]


class Limits:
    def __init__(self, world):
        self.world = world

    def in_lane(self, job, number):
        """Return a job with its lane, or without, as an older release enqueues it."""
        if not self.world.plan.limits or job.after or number % 5 == 0:
            return job
        return job._replace(lane=f"{job.name}/{number % 3}", state=job.state if job.run_after else WAITING)

    def look(self, new):
        running = Counter(row.name for row in new.jobs.values() if row.state == RUNNING and row.lane)
        for name, count in running.items():
            if count > LIMITS[name].at_once:
                self.world.violates("places", f"{count} jobs of {name} run at once")
