"""For tests of runners: a worker with the handlers of `handlers.py`, and what those leave in its folder."""

from __future__ import annotations

import json
from pathlib import Path

from django_backwave.core.states import JobState
from django_backwave.models import Attempt
from tests.support.factories import ready_job
from tests.support.processes import is_alive, read_journal, wait_until
from tests.worker import support

RUNNER_HANDLERS = "tests.features.runners.handlers"


#: How the runners of the present test start; `conftest.py` sets it.
START_METHOD_ENVIRONMENT = {}


def worker_environment(folder: Path, **more: str) -> dict[str, str]:
    """Return the variables of such a worker."""
    return {
        "BACKWAVE_TEST_MODULES": RUNNER_HANDLERS,
        "BACKWAVE_TEST_FOLDER_OF": str(folder),
        **START_METHOD_ENVIRONMENT,
        **more,
    }


def worker(folder: Path, *arguments: str, **more: str):
    """Run such a worker."""
    return support.worker("--poll", "0.05", *arguments, **worker_environment(folder, **more))


def enqueue(handler: str, *args, **options):
    """Enqueue a job by its name. By default it has one attempt."""
    payload = json.dumps({"args": args, "kwargs": {}})
    return ready_job(
        now=None, name=f"{RUNNER_HANDLERS}.{handler}", payload=payload, **{"max_attempts": 1, **options}
    )


def wait_for_output(job):
    """Wait for a job's success, and return its output."""
    return support.wait_for_state(job, JobState.SUCCEEDED).output


def wait_for_attempt(job) -> Attempt:
    """Wait for a job's first recorded attempt."""
    return wait_until(Attempt.objects.filter(job_id=job.pk).order_by("number").first)


def wait_for_pids(file: Path) -> list[int]:
    """Wait until a handler has begun, and return the processes that it has noted."""
    return [int(pid) for pid in wait_until(lambda: read_journal(file))[0].split()]


def wait_until_gone(processes: list[int]) -> None:
    """Wait until none of these processes runs."""
    wait_until(lambda: not any(map(is_alive, processes)), what=processes)
