"""The Python calls that a worker makes for each job of a drain must not grow.

Each feature adds a little to every job, and timings are too noisy to show that. A count is the same on a busy
machine. `calls.json` has the accepted ones, and this command writes today's there:

    BACKWAVE_TEST_RECORD=1 make test-slow PATHS=tests/performance/worker PYTEST=-n0
"""

import json
import os
from collections import Counter
from pathlib import Path

import pytest

from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.enqueue.enqueue import insert_many
from tests.support.factories import new_job
from tests.support.processes import run_command

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres"), pytest.mark.slow]

ACCEPTED = Path(__file__).with_name("calls.json")
MAY_GROW = 0.03
JOBS = 5000

#: The handler and the worker's verbosity.
KINDS = {
    "an empty job": ("empty", "0"),
    "with the default log": ("empty", "1"),
    "a job with two queries": ("two_queries", "0"),
}


def count_calls_per_job(kind, folder):
    """Return all calls for a job, and by function those beyond the job's own work."""
    handler, verbosity = KINDS[kind]
    payloads = (json.dumps({"args": [number], "kwargs": {}}) for number in range(JOBS))
    name, file = f"tests.performance.worker.call_counting_handlers.{handler}", folder / "calls.json"
    insert_many([new_job(name=name, payload=payload) for payload in payloads], using="default")
    process = run_command(
        *("backwave_worker", "--drain", "--lease", "3600", "--verbosity", verbosity),
        DJANGO_SETTINGS_MODULE="tests.performance.worker.settings",
        CALLS_FILE=str(file),
        CALLS_HANDLER=handler,
        CALLS_JOBS=str(JOBS),
    )
    assert process.code == 0, process
    assert Job.objects.filter(state=JobState.SUCCEEDED).count() == JOBS
    assert len(process.lines_with("outcome=succeeded")) == (JOBS if verbosity == "1" else 0)
    counted = json.loads(file.read_text())
    added = Counter(counted["all"]) - Counter(counted["own"])
    # Rounding leaves out what a worker does once, or once for a batch.
    whole = {name: round(added[name]) for name in sorted(added) if round(added[name])}
    return sum(counted["all"].values()), whole


@pytest.mark.parametrize("kind", KINDS)
def test_the_calls_for_each_job_have_not_grown(kind, tmp_path):
    in_all, today = count_calls_per_job(kind, tmp_path)
    accepted = json.loads(ACCEPTED.read_text())
    if os.environ.get("BACKWAVE_TEST_RECORD"):
        accepted[kind] = today
        ACCEPTED.write_text(json.dumps(accepted, indent=1) + "\n")
    now, before = sum(today.values()), sum(accepted[kind].values())
    print(f"{kind}: {in_all:.0f} calls, {now} of them held here")  # noqa: T201
    more = (Counter(today) - Counter(accepted[kind])).most_common()
    told = f"{now} calls for each job, and {before} are accepted. New or more frequent:"
    remedy = "Do less for each job. If the calls are worth it, run this test with BACKWAVE_TEST_RECORD=1."
    assert now <= before * (1 + MAY_GROW), "\n".join([told, *(f"+{n} {name}" for name, n in more), remedy])
