"""`--loops`: what a row of an atomic `context.each()` costs, beside a hand-written keyset loop in a job.

Both commit up to 500 rows at a time, but the hand-written loop stores no position, so it can't resume.
Each run has a new database and a new worker. The CPU time of worker and server is taken from the handler's
start to the job's success, and the memory is the worker's peak.

With one insert per row, the two loops alternate, and the ratio is the median of the rounds' ratios.
Without any work, each loop runs once over a large table, and once over a tenth of it.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from benchmarks import costs
from benchmarks.figures import format_number, format_rate, format_ratio_with_interval, markdown_table
from benchmarks.harness import Harness, wait_for
from benchmarks.measures import drain, job_overhead
from benchmarks.measures.steps import try_run
from benchmarks.seeding import JOB_TABLE

EACH, HAND_WRITTEN = "each()", "hand-written"
JOB_BY_LOOP = {EACH: "each_loop", HAND_WRITTEN: "keyset_loop"}
INSERT, SMALL_TABLE, LARGE_TABLE = "one insert per row", "no work", "no work, ten times the rows"
FILL_SQL = "INSERT INTO project_account SELECT n, 'somebody', 0 FROM generate_series(1, %s::integer) n"
#: Between two queries for the job's end, which add to the server's CPU time.
POLL_SECONDS = 0.25


def case_name(loop: str, work: str) -> str:
    """Return the name of one loop's run of a workload."""
    return f"{loop}, {work}"


def measure(harness: Harness, *, inserts: int, rows: int, rounds: int) -> list[dict[str, Any]]:
    """Run both loops with so many `inserts` in each round, and then over so many `rows` without work."""
    loops = list(JOB_BY_LOOP)
    workloads = ((INSERT, inserts, rounds), (SMALL_TABLE, max(1, rows // 10), 1), (LARGE_TABLE, rows, 1))
    return [
        {"round": turn} | try_run(harness, case_name(loop, work), run_loop, harness, loop, work, count)
        for work, count, repeats in workloads
        for turn, order in enumerate(costs.plan_rounds(loops, loops, repeats, repeats))
        for loop in order
    ]


def run_loop(harness: Harness, loop: str, work: str, rows: int) -> dict[str, Any]:
    """Return the µs of CPU time per row, and the worker's peak memory in MB."""
    contestant = job_overhead.backwave_contestant(
        JOB_BY_LOOP[loop], BENCH_LOOP_WORK="insert" if work == INSERT else "none"
    )
    with harness.sandbox(contestant) as sandbox, sandbox.connection() as connection:

        def has_visited_all_rows() -> bool:
            time.sleep(POLL_SECONDS)
            [(output,)] = connection.execute(f"SELECT output::text FROM {JOB_TABLE}")
            return output == str(rows)

        connection.execute("TRUNCATE project_account")
        connection.execute(FILL_SQL, [rows])
        timestamps = sandbox.create_timestamps(1)
        sandbox.run_client("enqueue_backlog", 1)
        sandbox.vacuum_and_analyze()
        with sandbox.run_workers(1) as running:
            drain.wait_for_workers(harness, sandbox, timestamps, running, 1)
            before = drain.sample_usage(sandbox, running)
            timestamps.open_gate()
            if not wait_for(has_visited_all_rows, drain.DRAIN_TIMEOUT, running):
                raise TimeoutError(f"The loop has not finished {rows:,} rows.\n{running.log_tail()}")
            client, server, _ = (
                None if then is None else (now - then) / rows
                for then, now in zip(before, drain.sample_usage(sandbox, running), strict=True)
            )
            [(peak, _)] = running.memory_usage(timestamps.path)
    return {"rows": rows, "client": client, "server": server, "peak": peak}


def render_section(results: Sequence[costs.Result]) -> str:
    """Render the results as a Markdown table."""

    def row(loop: str, work: str) -> tuple[str, ...]:
        case = case_name(loop, work)
        ratios = costs.ratios_by_round(results, case, case_name(HAND_WRITTEN, work))
        return (
            case,
            format_rate(costs.case_median(results, case, "rows")),
            *(format_number(costs.case_median(results, case, key)) for key in ("client", "server", "peak")),
            format_ratio_with_interval(ratios) if loop == EACH else "–",
        )

    head = ("loop", "rows", *costs.COST_HEADERS[:2], "peak memory, MB", "of the hand-written CPU time")
    return markdown_table(
        head, [row(loop, work) for work in (INSERT, SMALL_TABLE, LARGE_TABLE) for loop in JOB_BY_LOOP]
    )
