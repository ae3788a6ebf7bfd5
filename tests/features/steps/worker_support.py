"""A worker with the handlers of `handlers.py`, and the ledger that they keep."""

import json
import os
import signal
import time
from collections import Counter
from datetime import UTC, datetime

from django_backwave.core.policy import Backoff
from django_backwave.core.states import JobState
from django_backwave.models import Job
from tests.app.models import Entry
from tests.support.factories import ready_job
from tests.support.processes import is_alive, read_journal, wait_until
from tests.worker import support

MODULE = "tests.features.steps.handlers"


def worker(*arguments, **environment):
    return support.worker("--poll", "0.05", *arguments, BACKWAVE_TEST_MODULES=MODULE, **environment)


def enqueue(handler, *args, **options):
    payload = json.dumps({"args": args, "kwargs": {}}, default=str)
    return ready_job(
        now=None, name=f"{MODULE}.{handler}", payload=payload, backoff=Backoff(base=1), **options
    )


def wait_for_output(job):
    return support.wait_for_state(job, JobState.SUCCEEDED).output


def wait_for_checkpoint(folder, place):
    """Wait until the handler has come to a place, and return its process."""
    lines = wait_until(
        lambda: [each for each in read_journal(folder / "journal") if each.startswith(f"{place} ")]
    )
    return int(lines[0].split()[1])


def checkpoint_counts(folder):
    return Counter(line.split()[0] for line in read_journal(folder / "journal"))


def ledger_entries():
    return sorted(key.split()[0] for key in Entry.objects.values_list("key", flat=True))


def run_with_crashes(folder, handler, stops):
    """Enqueue a job, kill its worker at each of these places, and return the job when it has ended."""
    job = enqueue(handler, folder, stops, max_attempts=3)
    for place in stops:
        with worker("--concurrency", "1") as process:
            wait_until(lambda: skip_backoff(job) and checkpoint_counts(folder)[place])  # noqa: B023
            pid = wait_for_checkpoint(folder, place)
            process.send(signal.SIGKILL)
            wait_until(lambda: not is_alive(pid))  # noqa: B023
        support.end_lease(job)
    with worker():
        wait_until(lambda: skip_backoff(job) and support.reload_job(job).job_state.is_terminal)
    return job


def crash_at_each_checkpoint(folder, handler):
    """Kill a worker in a plain step, in an atomic one, after the commit of another, and between two."""
    job = run_with_crashes(folder, handler, ["charge", "in-atomic", "after-commit", "between"])

    assert support.reload_job(job).job_state is JobState.SUCCEEDED
    assert [outcome for _, outcome in support.attempt_history(job)] == ["abandoned"] * 4 + ["succeeded"]
    assert ledger_entries() == ["book", "pack"]
    once = {"after-commit": 1, "first-ship": 1, "second-ship": 1}
    assert checkpoint_counts(folder) == {"charge": 2, "in-atomic": 2, "between": 2, **once}


def skip_backoff(job):
    """Spare the test a job's backoff."""
    late = Job.objects.filter(pk=job.pk, state=JobState.READY, due_at__gt=(now := datetime.now(UTC)))
    if late.exists():
        late.update(due_at=now)
    return True


def freeze_at(folder, handler, place):
    """Freeze a handler at a place until another worker has finished its job; then let it go on."""
    job = enqueue(handler, folder, [place], lease_seconds=5)
    with worker() as frozen:
        pid = wait_for_checkpoint(folder, place)
        if pid != frozen.pid:
            os.kill(pid, signal.SIGSTOP)
        support.freeze_past_the_lease(frozen, job)
        over = time.monotonic() + 5  # a handler goes by its own clock, which a freeze doesn't stop
        Job.objects.update(lease_seconds=None)
        with worker():
            wait_for_output(job)
        wait_until(lambda: time.monotonic() > over)
        (folder / f"go {place}").touch()
        os.kill(pid, signal.SIGCONT)
        frozen.send(signal.SIGCONT)
        frozen.wait_for("action=attempt_ended", "outcome=stale")

    assert ledger_entries() == ["book", "pack"]
    assert (checkpoint_counts(folder)["first-ship"], checkpoint_counts(folder)["second-ship"]) == (1, 1)
