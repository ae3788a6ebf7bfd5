"""A worker with the handlers of `handlers.py`, and jobs that perform the functions of `actions.py`."""

import json
import os
import signal
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from django_backwave.core.states import UNFINISHED, JobState
from tests.support.factories import ready_job
from tests.support.processes import wait_until
from tests.worker import support

HANDLERS = {"BACKWAVE_TEST_MODULES": "tests.worker.leftovers.handlers"}

WITH_WORKERS = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

in_each_place = pytest.mark.parametrize("place", ["thread", "async", "runner"])


def worker(*arguments, **environment):
    return support.worker("--poll", "0.05", *arguments, **HANDLERS, **environment)


def enqueue(action, *args, place="thread", max_attempts=1):
    payload = json.dumps({"args": [action, *args], "kwargs": {}}, default=str)
    return ready_job(now=None, name=f"leftovers.{place}", payload=payload, max_attempts=max_attempts)


def wait_for_end(job):
    wait_until(lambda: support.reload_job(job).state not in UNFINISHED)
    return support.reload_job(job)


def wait_for_output(job):
    ended = wait_for_end(job)
    assert ended.job_state is JobState.SUCCEEDED, ended.cause
    return ended.output


def perform(action, *args, place="thread"):
    """Run a job that must succeed, and return its output."""
    return wait_for_output(enqueue(action, *args, place=place))


def run_failing_job(action="fail"):
    assert wait_for_end(enqueue(action)).job_state is JobState.DEAD_LETTERED


class HeldJob:
    """A job whose handler has started, and waits for the file `go`."""

    def __init__(self, folder: Path, action="wait_for_go_file", *, place="thread"):
        folder.mkdir()
        self._folder, self._job = folder, enqueue(action, folder, place=place)
        wait_until((folder / "started").exists)

    def finish(self):
        (self._folder / "go").touch()
        return wait_for_output(self._job)


def wait_for_touches(file: Path, count=2):
    """Wait until a heartbeat file has been touched that often, which takes about a second each time."""
    for _ in range(count):
        file.unlink(missing_ok=True)
        wait_until(file.exists)


@contextmanager
def killing_afterwards(pid):
    try:
        yield pid
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
