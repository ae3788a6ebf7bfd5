"""Real workers and jobs for `tests/worker/atomic_handlers.py`."""

from __future__ import annotations

import signal
from contextlib import contextmanager

from django.db import connection

from django_backwave.models import Job
from django_backwave.store.enqueue.enqueue import insert_one
from tests.app.models import Entry
from tests.support.factories import new_job
from tests.support.processes import PATIENCE
from tests.worker import support
from tests.worker.support import SHORT_LEASE, freeze_past_the_lease, wait_for_lapse

MODULES = {"BACKWAVE_TEST_MODULES": "tests.worker.atomic_handlers"}


def worker(*arguments, **environment):
    return support.worker(*arguments, **MODULES, **environment)


def run_worker(*arguments, **environment):
    return support.run_worker(*arguments, **MODULES, **environment)


def enqueue(name, *args, **options):
    job = new_job(name=name, payload=support._payload(args), **options)
    insert_one(job, using="default")
    return Job.objects.get(pk=job.id)


class Held(support.Held):
    """A job that waits within its transaction for its file `go`."""

    def __init__(self, folder, name="atomic.hold", *args, **options):
        folder.mkdir()
        self.folder = folder
        self.job = enqueue(name, folder, *args, **options)


@contextmanager
def frozen_within(folder, name="atomic.hold"):
    """Give a worker that is stopped inside a job's transaction, and that job, whose lease is over."""
    one_lock = connection.vendor == "sqlite"  # the handler holds it, so the test cannot end the lease
    with worker(*SHORT_LEASE if one_lock else ("--poll", "0.1")) as frozen:
        held = Held(folder, name, timeout_seconds=PATIENCE)
        held.wait_for("started 1")
        if one_lock:
            frozen.send(signal.SIGSTOP)
            wait_for_lapse(held.job)
        else:
            freeze_past_the_lease(frozen, held.job)
        yield frozen, held


def written():
    """Return the attempts whose writes are in the database."""
    return [int(entry.key.split()[1]) for entry in Entry.objects.order_by("pk")]
