"""Limits for a run, as two releases declare them, and the oracle `places`: no more jobs run than is allowed.

Each process is of either release, so a run has deploys, roll-backs and both side by side. A job counts under
the limits of the process that started it. A lost place fails `liveness`.
"""

import json
import threading
from collections import Counter
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

from django_backwave import Limit
from django_backwave.store.limits.claim import LimitClaimer
from tests.stress.simulation.graph import RUNNING, WAITING
from tests.stress.simulation.workload import HORIZON

PLAIN, IN_ALL = Limit("plain", at_once=2), Limit("in all", at_once=2)

RELEASES = (
    {"plain": (PLAIN,), "new": (Limit("new", at_once=1, starts=2, per=1),)},
    {
        "plain": (Limit("tenant", at_once=1, each="t{tenant}"), PLAIN, IN_ALL),
        "new": (Limit("renamed", at_once=1, starts=2, per=1), IN_ALL),
    },
)


def handler(tenant): ...


def tasks(release):
    same = {"aliases": (), "turns": None, "func": handler, "takes_context": False}
    return [
        SimpleNamespace(job_name=name, module_path=name, limit=its, **same) for name, its in release.items()
    ]


class Limits:
    def __init__(self, world):
        self.world = world
        self.claiming = threading.local()  # calls that others can come between have a thread each
        self.gates = {}  # of each attempt that a process was given

    def release(self, *place):
        """Return the limits of a process."""
        return self.world.streams.of("release", *place).pick(RELEASES) if self.world.plan.limits else {}

    def in_lane(self, job, number):
        """Return a job with its lane under either release, or without, as one before limits enqueues it."""
        if not self.world.plan.limits:
            return job
        tenant, first = number % 3, RELEASES[number % 2][job.name][0]
        job = job._replace(payload=json.dumps({"args": [tenant], "kwargs": {}}))
        if job.after or number % 5 == 0:
            return job
        lane = f"{first.name}/{(first.each or '{tenant}').format(tenant=tenant)}"
        if number % 5 == 1:
            lane = "plain/"  # of a release in which both jobs had that limit
        return job._replace(lane=lane, state=job.state if job.run_after else WAITING)

    @contextmanager
    def lingering(self):
        """Let some takes pause between reading the gates and starting, so that other workers come between."""
        start = LimitClaimer._start_jobs

        def linger(taker, grants, take):
            call = self.claiming.call
            if grants and self.world.clock.seconds < HORIZON and call.pace.chance(0.5):
                call.sleep(call.pace.between(0.1, 1.5))
            return start(taker, grants, take)

        with mock.patch.object(LimitClaimer, "_start_jobs", linger):
            yield

    def given(self, release, taken):
        """Note the jobs that a process will run, and return its claim."""
        for job in taken.jobs if release else ():
            [tenant] = json.loads(job.payload)["args"]
            self.gates[job.job_id.hex, job.attempt] = [
                (each, each.each and tenant) for each in release[job.name]
            ]
        return taken

    def look(self, new):
        attempts = ((key, row.attempt) for key, row in new.jobs.items() if row.state == RUNNING)
        running = Counter(gate for attempt in attempts for gate in self.gates.get(attempt, ()))
        for (limit, _), count in running.items():
            if count == limit.at_once:
                self.world.saw(f"limit {limit.name} full")
            if count > limit.at_once:
                self.world.violates("places", f"{count} jobs run at once under {limit.name}")
