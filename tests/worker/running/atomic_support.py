"""Real workers and jobs for `tests/worker/atomic_handlers.py`."""

from __future__ import annotations

import signal
from contextlib import contextmanager

from django.db import connection

from django_backwave.models import Job
from django_backwave.store.enqueue.enqueue import insert_one
from tests.app.models import Entry
from tests.support.factories import new_job
from tests.support.processes import WAIT_TIMEOUT
from tests.worker import support
from tests.worker.support import SHORT_LEASE, freeze_past_the_lease, wait_for_lease_expiry

MODULES = {"BACKWAVE_TEST_MODULES": "tests.worker.atomic_handlers"}


def worker(*arguments, **environment):
    return support.worker(*arguments, **MODULES, **environment)


def run_worker(*arguments, **environment):
    return support.run_worker(*arguments, **MODULES, **environment)


def enqueue(name, *args, **options):
    job = new_job(name=name, payload=support._payload(args), **options)
    insert_one(job, using="default")
    return Job.objects.get(pk=job.id)


class BlockingAtomicJob(support.BlockingJob):
    """A job that waits within its transaction for its file `go`."""

    def __init__(self, folder, name="atomic.write_and_wait", *args, **options):
        folder.mkdir()
        self.folder = folder
        self.job = enqueue(name, folder, *args, **options)


@contextmanager
def worker_frozen_in_transaction(folder, name="atomic.write_and_wait"):
    """Give a worker that is stopped inside a job's transaction, and that job, whose lease is over."""
    one_lock = connection.vendor == "sqlite"  # the handler holds it, so the test cannot end the lease
    with worker(*SHORT_LEASE if one_lock else ("--poll", "0.1")) as frozen:
        held = BlockingAtomicJob(folder, name, timeout_seconds=WAIT_TIMEOUT)
        held.wait_for("started 1")
        if one_lock:
            frozen.send(signal.SIGSTOP)
            wait_for_lease_expiry(held.job)
        else:
            freeze_past_the_lease(frozen, held.job)
        yield frozen, held


def committed_attempts():
    """Return the attempts whose writes are in the database."""
    return [int(entry.key.split()[1]) for entry in Entry.objects.order_by("pk")]
