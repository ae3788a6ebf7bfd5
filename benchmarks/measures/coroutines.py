"""`--coroutines`: the cost of async jobs that await 50 ms, of which every 20th also reads a row.

One worker runs 40 at once, and is timed as in `--drain`. That concurrency caps the rate at 800 jobs per
second, so the contestants differ mostly in CPU time. It includes the handlers' queries, which are made with
Django's async ORM in our worker, and with a pool of asyncpg in pgqueuer's.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from operator import methodcaller
from typing import Any

from benchmarks import async_load, costs
from benchmarks.contestants import BACKWAVE, BY_NAME, Contestant
from benchmarks.figures import format_number, format_rate, format_ratio_with_interval, markdown_table
from benchmarks.harness import Harness
from benchmarks.measures import job_overhead

RIVAL = BY_NAME["pgqueuer"]
CONTESTANTS = (BACKWAVE, RIVAL)
#: Each contestant with this measure's jobs.
SETUPS = {
    BACKWAVE.name: job_overhead.backwave_contestant("await_and_sometimes_query"),
    RIVAL.name: replace(
        RIVAL, app="pgqueuer_coroutines", worker=("-m", "benchmarks.apps.pgqueuer_coroutines")
    ),
}


def measure(
    harness: Harness, contestants: Sequence[Contestant], *, jobs: int, rounds: int
) -> list[dict[str, Any]]:
    """Run the contestants back to back in each round."""
    harness = replace(harness, concurrency=async_load.CONCURRENCY)
    results = []
    for turn, lineup in enumerate(costs.plan_rounds(contestants, CONTESTANTS, rounds, rounds)):
        for contestant in lineup:
            case = job_overhead.Case(contestant.name, SETUPS[contestant.name], jobs)
            results.append(job_overhead.time_case(harness, case, turn))
    return results


def render_section(results: Sequence[costs.Result]) -> str:
    """Return the table of rates and CPU time; nothing if no contestant was chosen."""
    rows = [
        (
            case,
            format_rate(costs.case_median(results, case, "rate")),
            *(format_number(costs.case_median(results, case, key), digits=0) for key in ("client", "server")),
            *(
                "–"
                if case == RIVAL.name
                else format_ratio_with_interval(costs.ratios_by_round(results, case, RIVAL.name, metric))
                for metric in (methodcaller("get", "client"), costs.total_cpu_time)
            ),
        )
        for case in dict.fromkeys(result["case"] for result in results)
    ]
    head = (
        *("one worker", "jobs/s", "worker, µs per job", "server, µs per job"),
        *("worker's CPU time, of pgqueuer's", "with the server's"),
    )
    return markdown_table(head, rows) if rows else ""
