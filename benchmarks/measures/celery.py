"""`--celery`: how fast Celery's empty tasks are drained on backwave://, and by Celery's own worker.

Each is a drain, timed as `--drain` says, in the pool that both have by default: a process for each core, up
to four. The brokers' CPU time is not taken. `--request` has what a `delay()` costs.

We commit a task's start before it runs, so that it starts at most once. The bare processes only commit each
start and call Celery's tracer: they show what a commit for each task costs.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from benchmarks import costs
from benchmarks.contestants import BACKWAVE, BY_NAME, Contestant
from benchmarks.environment import print_progress
from benchmarks.figures import format_number, format_rate, format_ratio, markdown_table
from benchmarks.harness import Harness
from benchmarks.measures import job_overhead

RIVALS = (BY_NAME["celery-redis"], BY_NAME["celery-rabbitmq"])
BACKWAVE_CASE, BASELINE_CASE = "backwave://", "bare processes"

#: The environment that runs the project's Celery tasks as django_backwave jobs.
ENVIRONMENT = {"BENCH_CELERY_APP": "benchmarks.apps.celery_on_backwave"}

WORKER = replace(
    BACKWAVE, app="celery_on_backwave", forks=True, environment={**BACKWAVE.environment, **ENVIRONMENT}
)
_BASELINE_WORKER = replace(WORKER, worker=("-m", "benchmarks.apps.celery_on_backwave"), unfinished_sql=None)


def measure(
    harness: Harness, chosen: Sequence[Contestant], *, tasks: int, rounds: int
) -> list[dict[str, Any]]:
    """In each round, drain the tasks with our worker, the chosen Celery brokers and the baseline."""
    harness = replace(harness, concurrency=min(os.cpu_count() or 1, 4))
    ways = {
        BACKWAVE_CASE: WORKER,
        **{one.name: one for one in chosen if one in RIVALS},
        BASELINE_CASE: _BASELINE_WORKER,
    }
    results = []
    for turn in range(rounds):
        for name, contestant in ways.items():
            found = job_overhead.try_run(harness, job_overhead.Case(name, contestant, tasks), counted=False)
            results.append({"case": name, "round": turn, **found})
            print_progress(f"  round {turn + 1}: {name}: {format_rate(found.get('rate'))} tasks/s")
    return results


def rate_ratio_to(results: Sequence[costs.Result], case: str) -> float | None:
    """Return our rate as a multiple of a case's."""
    return costs.median_ratio(results, BACKWAVE_CASE, case, costs.wall_clock_rate)


def render_section(results: Sequence[costs.Result]) -> str:
    """Render the results as a Markdown table."""
    rows = [
        (
            case,
            format_rate(costs.case_median(results, case, "rate")),
            *(format_number(costs.case_median(results, case, key), digits=0) for key in ("client", "server")),
            format_ratio(rate_ratio_to(results, case)),
        )
        for case in dict.fromkeys(result["case"] for result in results)
    ]
    return markdown_table(
        ("one worker", "tasks/s", "client, µs", "server, µs", f"{BACKWAVE_CASE}, of its rate"), rows
    )
