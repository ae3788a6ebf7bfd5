"""`--arrival`: the latency of a steady stream of jobs, with a 1 ms round trip to the database.

One worker connects through a proxy that adds half a millisecond each way. The proxy has some overhead, so the
report shows the round trip as measured on an idle connection. One client connects directly and enqueues at
regular intervals. If it falls behind, it enqueues all overdue jobs in one call, so that every contestant gets
the same rate.

The wait is as in `--pickup`: from the return of the enqueue to the handler's first line. The jobs of the
first second are not counted. CPU time and statements are the worker's, over all jobs; the server's time
is left out, for it would include the client's inserts.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import psycopg

from benchmarks import costs
from benchmarks.contestants import BACKWAVE, BY_NAME, Contestant
from benchmarks.environment import print_progress, summarize_error
from benchmarks.figures import format_number, format_rate, format_ratio, markdown_table, median, percentile
from benchmarks.harness import START_TIMEOUT, Harness, wait_for

RIVAL = BY_NAME["pgqueuer"]
CONTESTANTS = (BACKWAVE, RIVAL)
#: Seconds that the proxy adds to a round trip.
NETWORK_DELAY = 0.001
#: Seconds that the last jobs may take.
LAST_JOB_TIMEOUT = 60.0


def measure(
    harness: Harness, contestants: Sequence[Contestant], *, per_second: int, seconds: int, rounds: int
) -> list[dict[str, Any]]:
    """Measure each contestant once per round."""
    results = []
    for turn in range(rounds):
        for contestant in contestants:
            try:
                found = run_once(harness, contestant, per_second, seconds)
            except Exception as error:
                harness.add_note(f"{contestant.name} failed: {summarize_error(error)}")
                found = {"error": f"failed: {type(error).__name__}"}
            results.append({"case": contestant.name, "round": turn, **found})
            print_progress(
                f"  round {turn + 1}: {contestant.name}: p50 {format_number(found.get('p50'), ' ms')}"
            )
    return results


def run_once(harness: Harness, contestant: Contestant, per_second: int, seconds: int) -> dict[str, Any]:
    """Do one run. Job 0 shows that the worker is up."""
    jobs = per_second * (1 + seconds)
    with harness.sandbox(contestant) as sandbox, sandbox.use_proxy(delay=NETWORK_DELAY) as proxy:
        trip = measure_round_trip(proxy.url)
        timestamps = sandbox.create_timestamps(1 + jobs)
        timestamps.open_gate()
        sandbox.vacuum_and_analyze()
        with sandbox.run_workers(1) as running:
            sandbox.run_client("enqueue_each", 1)
            if not wait_for(lambda: timestamps.ran_at(0) > 0, START_TIMEOUT, running):
                raise TimeoutError(f"The worker did not run a first job.\n{running.log_tail()}")
            spent, sent = running.cpu_seconds(), proxy.statement_count()
            enqueued = sandbox.run_client("enqueue_at_rate", jobs, 1, per_second)
            if not wait_for(timestamps.all_ran, LAST_JOB_TIMEOUT, running):
                raise TimeoutError(f"{timestamps.run_count()} of {1 + jobs} jobs ran.\n{running.log_tail()}")
            spent, sent = running.cpu_seconds() - spent, proxy.statement_count() - sent
        started = [timestamps.ran_at(position) for position in range(1, 1 + jobs)]
    found = summarize_latency(enqueued[per_second:], started[per_second:])
    return found | {"trip": trip, "client": spent / jobs * 1e6, "statements": sent / jobs}


def summarize_latency(enqueued: Sequence[int], started: Sequence[int]) -> dict[str, float]:
    """Return latency percentiles in ms and the actual arrival rate, from timestamps in ns."""
    waits = [max(0, start - end) / 1e6 for end, start in zip(enqueued, started, strict=True)]
    return {
        "p50": percentile(waits, 0.5),
        "p99": percentile(waits, 0.99),
        "rate": (len(enqueued) - 1) / (enqueued[-1] - enqueued[0]) * 1e9,
    }


def measure_round_trip(url: str) -> float | None:
    """Return the median duration of `SELECT 1` in milliseconds."""
    trips = []
    with psycopg.connect(url, autocommit=True) as connection:
        for _ in range(50):
            began = time.perf_counter()
            connection.execute("SELECT 1")
            trips.append((time.perf_counter() - began) * 1000)
    return median(trips)


def latency_ratio_to_rival(results: Sequence[costs.Result], name: str) -> float | None:
    """Return a contestant's median wait as a multiple of the rival's."""
    return costs.median_ratio(results, name, RIVAL.name, lambda result: result.get("p50"))


def render_section(results: Sequence[costs.Result]) -> str:
    """Render the results as a Markdown table."""
    rows = [
        (
            name,
            *(format_number(costs.case_median(results, name, key)) for key in ("p50", "p99")),
            format_ratio(latency_ratio_to_rival(results, name)),
            format_rate(costs.case_median(results, name, "rate")),
            format_number(costs.case_median(results, name, "trip")),
            format_number(costs.case_median(results, name, "client"), digits=0),
            costs.format_statements(costs.case_median(results, name, "statements")),
        )
        for name in dict.fromkeys(result["case"] for result in results)
    ]
    head = ("contestant", "p50, ms", "p99, ms", f"p50, of {RIVAL.name}'s", "jobs/s", "round trip, ms")
    return markdown_table((*head, "worker, µs", "statements"), rows)
