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
from benchmarks.environment import say
from benchmarks.figures import number, rate, table, times
from benchmarks.measures import floors
from benchmarks.site import Site

RIVALS = (BY_NAME["celery-redis"], BY_NAME["celery-rabbitmq"])
OURS, BARE = "backwave://", "bare processes"

#: What makes a project's Celery tasks our jobs.
ENVIRONMENT = {"BENCH_CELERY_APP": "benchmarks.apps.celery_jobs"}

WORKER = replace(BACKWAVE, app="celery_jobs", forks=True, environment={**BACKWAVE.environment, **ENVIRONMENT})
_BARE = replace(WORKER, worker=("-m", "benchmarks.apps.celery_jobs"), unfinished=None)


def measure(site: Site, chosen: Sequence[Contestant], *, tasks: int, rounds: int) -> list[dict[str, Any]]:
    """Drain so many tasks in each way, so many rounds; on the brokers that are among the chosen."""
    site = replace(site, concurrency=min(os.cpu_count() or 1, 4))
    ways = {OURS: WORKER, **{one.name: one for one in chosen if one in RIVALS}, BARE: _BARE}
    results = []
    for turn in range(rounds):
        for name, contestant in ways.items():
            found = floors.attempt(site, floors.Case(name, contestant, tasks), counted=False)
            results.append({"case": name, "round": turn, **found})
            say(f"  round {turn + 1}: {name}: {rate(found.get('rate'))} tasks/s")
    return results


def beside(results: Sequence[costs.Result], case: str) -> float | None:
    """Return our rate as a multiple of a case's."""
    return costs.beside(results, OURS, case, costs.speed)


def section(results: Sequence[costs.Result]) -> str:
    """Return the table."""
    rows = [
        (
            case,
            rate(costs.typical(results, case, "rate")),
            *(number(costs.typical(results, case, key), digits=0) for key in ("client", "server")),
            times(beside(results, case)),
        )
        for case in dict.fromkeys(result["case"] for result in results)
    ]
    return table(("one worker", "tasks/s", "client, µs", "server, µs", f"{OURS}, of its rate"), rows)
