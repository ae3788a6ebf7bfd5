"""`--connections`: how many connections to PostgreSQL one worker holds, during a burst of jobs and after it.

The jobs are enqueued beforehand. Busy is the most that the server lists while they run. Idle is the median of
ten seconds that begin twenty seconds after the last job.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from benchmarks.contestants import BACKWAVE, BACKWAVE_WORKLOADS, Contestant
from benchmarks.environment import print_progress, summarize_error
from benchmarks.figures import format_number, markdown_table, median
from benchmarks.harness import Harness, wait_for
from benchmarks.measures.low_rate_cost import with_defaults
from benchmarks.measures.shards import OTHER_CONNECTIONS_SQL

#: All in seconds. The idle worker is sampled for IDLE_SECONDS, after the cool-down.
BURST_TIMEOUT, COOL_DOWN_SECONDS, IDLE_SECONDS, SAMPLE_SECONDS = 300.0, 20.0, 10.0, 0.5


def measure(harness: Harness, contestants: Sequence[Contestant], *, jobs: int) -> list[dict[str, Any]]:
    """Give each contestant jobs that only wait, and django_backwave also jobs that query."""
    cases = {each.name: with_defaults(each) for each in contestants}
    if BACKWAVE in contestants:
        for name, job in ((BACKWAVE.name, "busy"), (f"{BACKWAVE.name}, with handlers that query", "plain")):
            cases[name] = replace(
                BACKWAVE_WORKLOADS, environment={**BACKWAVE_WORKLOADS.environment, "BENCH_JOB": job}
            )
    results = []
    for name, contestant in cases.items():
        try:
            results.append({"case": name} | count_connections(harness, contestant, jobs))
            print_progress(f"  {name}: {results[-1]['busy']} busy, {results[-1]['idle']:g} idle")
        except Exception as error:
            harness.add_note(f"{name} failed: {summarize_error(error)}")
    return results


def count_connections(harness: Harness, contestant: Contestant, jobs: int) -> dict[str, Any]:
    """Count one worker's connections."""
    with harness.sandbox(contestant) as sandbox, sandbox.connection() as conn:
        timestamps = sandbox.create_timestamps(jobs)
        sandbox.run_client("enqueue_backlog", jobs)
        timestamps.open_gate()
        busy, idle = [], []

        def sample_connections(counts: list[int]) -> bool:
            counts.append(conn.execute(OTHER_CONNECTIONS_SQL).fetchone()[0])
            return timestamps.all_ran()

        with sandbox.run_workers(1) as running:
            if not wait_for(lambda: sample_connections(busy), BURST_TIMEOUT, running):
                raise TimeoutError(f"{timestamps.run_count()} of {jobs} jobs ran in {BURST_TIMEOUT:.0f} s.")
            time.sleep(COOL_DOWN_SECONDS)
            for _ in range(round(IDLE_SECONDS / SAMPLE_SECONDS)):
                sample_connections(idle)
                time.sleep(SAMPLE_SECONDS)
            running.raise_if_dead()
    return {"busy": max(busy), "idle": median(idle)}


def render_section(results: Sequence[dict[str, Any]]) -> str:
    """Render the results as a Markdown table."""
    rows = [(each["case"], str(each["busy"]), format_number(each["idle"], digits=0)) for each in results]
    return markdown_table(("connections of one worker", "busy", "idle"), rows)
