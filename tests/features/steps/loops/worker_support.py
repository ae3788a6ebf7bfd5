"""Interrupts the loops of `handlers.py` in real workers."""

import json
import signal

from django_backwave.core.policy import Backoff
from django_backwave.core.states import JobState
from tests.support.factories import ready_job
from tests.support.processes import is_alive, read_journal, wait_until
from tests.worker import support

MODULE = "tests.features.steps.loops.handlers"


def loop_worker():
    return support.worker("--poll", "0.05", BACKWAVE_TEST_MODULES=MODULE)


def enqueue_loop(handler, folder, *, stops, atomic):
    payload = json.dumps({"args": [str(folder), stops, atomic], "kwargs": {}})
    return ready_job(now=None, name=f"{MODULE}.{handler}", payload=payload, backoff=Backoff(base=1))


def wait_for_account(folder, pk):
    """Wait until the handler has stopped at an account, and return its process id."""
    return int(wait_until(lambda: read_journal(folder / f"reached {pk}"))[0])


def kill_worker_at_account(job, folder, pk):
    with loop_worker() as process:
        pid = wait_for_account(folder, pk)
        process.send(signal.SIGKILL)
        wait_until(lambda: not is_alive(pid))
    support.end_lease(job)


def finish_loop(job):
    """Let a new worker finish the job, and return its output."""
    with loop_worker():
        return support.wait_for_state(job, JobState.SUCCEEDED).output
