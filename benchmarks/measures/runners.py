"""`--runners`: what `process=True` costs: for each job, and for each runner.

Empty jobs are drained in threads and in runners, as `--features` does it. The client's CPU time is that
of the worker and its runners together. The gate opens when each slot has its runner, so no start is in it.

To measure startup, a worker runs a single job, and the runner's startup time and memory are read from its
log.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from benchmarks import costs
from benchmarks.figures import format_number, markdown_table
from benchmarks.harness import START_TIMEOUT, Harness
from benchmarks.measures import drain, job_overhead

THREAD_CASE, RUNNER_CASE, STARTUP_CASE = "empty jobs in threads", "empty jobs in runners", "start"

_RUNNER_STARTED_PATTERN = re.compile(r"action=runner_started pid=\d+ seconds=([\d.]+) megabytes=(\d+)")


def measure(harness: Harness, *, empty: int, jobs: int, rounds: int) -> list[dict[str, Any]]:
    """In each round, drain `empty` jobs in threads and `jobs` in runners, and time a runner's startup."""
    cases = [
        job_overhead.Case(THREAD_CASE, job_overhead.backwave_contestant("empty"), empty),
        job_overhead.Case(
            RUNNER_CASE, replace(job_overhead.backwave_contestant("in_runner"), forks=True), jobs, THREAD_CASE
        ),
    ]
    return [
        *job_overhead.measure(harness, cases, rounds=rounds),
        *(measure_startup(harness) for _ in range(rounds)),
    ]


def measure_startup(harness: Harness) -> dict[str, Any]:
    """Return the seconds until a runner was ready, and its megabytes then."""
    with harness.sandbox(
        job_overhead.backwave_contestant("in_runner", **{drain.DEFAULT_LOG_ENV: "1"})
    ) as sandbox:
        sandbox.create_timestamps(1).open_gate()
        sandbox.run_client("enqueue_backlog", 1)
        with sandbox.run_workers(1, "--drain") as running:
            running.wait(START_TIMEOUT)
        found = _RUNNER_STARTED_PATTERN.search(sandbox.read_log())
    if found is None:
        harness.add_note("The worker logged no start of a runner")
        return {"case": STARTUP_CASE}
    return {"case": STARTUP_CASE, "seconds": float(found[1]), "megabytes": int(found[2])}


def render_section(results: Sequence[costs.Result]) -> str:
    """Return the tables of the jobs and of the start."""
    seconds, megabytes = (costs.case_median(results, STARTUP_CASE, key) for key in ("seconds", "megabytes"))
    row = ("one runner", format_number(seconds, digits=2), format_number(megabytes, digits=0))
    jobs = job_overhead.render_section([result for result in results if result["case"] != STARTUP_CASE])
    return f"{jobs}\n\n{markdown_table(('start', 'seconds until ready', 'memory, MB'), [row])}"
