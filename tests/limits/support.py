"""A worker's claims by hand, on the clock that is in force."""

import json
from contextlib import contextmanager
from unittest import mock

from django_backwave import enqueue_many
from django_backwave.client import registry
from django_backwave.store.claim import take
from django_backwave.store.limits.ring import Ring
from django_backwave.store.orders import Order
from django_backwave.worker.lanes import Lanes
from tests.factories import LEASE, WORKER
from tests.latches.support import now


def many(task, tenants):
    return enqueue_many(task, [((each,), {}) for each in tenants])


def tenants(jobs):
    return "".join(json.loads(job.payload)["args"][0] for job in jobs)


class Hand:
    def __init__(self, tasks=None, monotonic=float):
        tasks = registry.tasks() if tasks is None else tasks
        self.lanes = Lanes(
            tasks, worker=WORKER, using="default", thorough=True, random=float, monotonic=monotonic
        )

    def claim(self, slots=10):
        """Make an ordinary claim."""
        taken = take(Order("default", slots, slots, LEASE), worker=WORKER, using="default", now=now())
        return self.lanes.line_up(taken, now=now())

    def start(self, slots=10, queue="default", **more):
        """Fill free slots from the lanes."""
        self.lanes.scan(None)
        jobs = []
        while room := slots - len(jobs):
            taken = self.lanes.take(Order(queue, room, room, LEASE, **more), now=now())
            jobs += taken.jobs
            if not taken.more:
                break
        return jobs


def start(*args, **kwargs):
    return Hand().start(*args, **kwargs)


@contextmanager
def meanwhile(act):
    """Call something once, between a worker's reading of the gates and its start."""
    acts, real = [act], Ring._start

    def interrupted(*args, **kwargs):
        if acts:
            acts.pop()()
        return real(*args, **kwargs)

    with mock.patch.object(Ring, "_start", interrupted):
        yield
    assert not acts
