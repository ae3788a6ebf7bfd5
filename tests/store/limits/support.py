"""A worker's claims by hand, on the clock that is in force."""

import json
from contextlib import contextmanager
from unittest import mock

from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_backwave import enqueue_many
from django_backwave.client import limits, registry
from django_backwave.store.claim.claim import claim as store_claim
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.limits.claim import LimitClaimer
from django_backwave.worker.lanes import Lanes
from tests.store.latches.support import virtual_now
from tests.support.factories import LEASE, WORKER


def enqueue_for_tenants(task, tenants):
    return enqueue_many(task, [((each,), {}) for each in tenants])


def tenants_of(jobs):
    return "".join(json.loads(job.payload)["args"][0] for job in jobs)


class ManualWorker:
    def __init__(self, tasks=None, monotonic=float, **options):
        tasks = registry.tasks() if tasks is None else tasks
        options = {"thorough": True, "random": float, "monotonic": monotonic} | options
        self.lanes = Lanes(tasks, worker=WORKER, using="default", **options)
        self.again_in = None

    def claim(self, slots=10, **more):
        """Make an ordinary claim."""
        request = ClaimRequest("default", slots, slots, LEASE, **more)
        return self.lanes.move_to_lanes(
            store_claim(request, worker=WORKER, using="default", now=virtual_now()),
            request,
            now=virtual_now(),
        )

    def start(self, slots=10, queue="default", **more):
        """Fill free slots from the lanes."""
        self.lanes.scan(None)
        jobs = []
        while room := slots - len(jobs):
            taken = self.lanes.claim(ClaimRequest(queue, room, room, LEASE, **more), now=virtual_now())
            jobs, self.again_in = jobs + taken.jobs, taken.again_in
            if not taken.more:
                break
        return jobs


def non_draining_worker(tasks=None, **options):
    """Return a hand that behaves like a worker without --drain."""
    return ManualWorker(tasks, monotonic=lambda: virtual_now().timestamp(), thorough=False, **options)


def redefined_task(task, **options):
    """Return a task as another release defines it."""
    task = task.with_checked(**options)
    return task.with_checked(limit=limits.normalize_limits(task))


def count_statements(act):
    with CaptureQueriesContext(connection) as sent:
        act()
    return len(sent)


def start_jobs(*args, **kwargs):
    return ManualWorker().start(*args, **kwargs)


@contextmanager
def before_next_start(act):
    """Call something once, between a worker's reading of the gates and its start."""
    acts, real = [act], LimitClaimer._start_jobs

    def interrupted(*args, **kwargs):
        if acts:
            acts.pop()()
        return real(*args, **kwargs)

    with mock.patch.object(LimitClaimer, "_start_jobs", interrupted):
        yield
    assert not acts
