"""`--loops`: what a row of an atomic loop costs, beside a hand-written keyset loop in a job.

`each()` is compared with one `atomic()` for each row, and `each_batch()` with one for every 500 rows. The
hand-written loops store no position, so they can't resume. Each run has a new database and a new worker.
Time and CPU time are taken from the handler's start to its end, and the memory is the worker's peak.

With one insert per row, the loops alternate, and a ratio is the median of the rounds' ratios. "Snapshot"
means that another session keeps one open, as `pg_dump` does. Without any work, each loop runs once over a
large table. The listing of keys, which precedes a loop over UUIDs, also runs over a tenth of that.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from benchmarks import costs
from benchmarks.figures import format_number, format_rate, format_ratio_with_interval, markdown_table
from benchmarks.harness import Harness, wait_for
from benchmarks.measures import drain, job_overhead
from benchmarks.measures.steps import try_run

FILL_SQL = {
    "integer": "INSERT INTO project_account SELECT n, 'somebody', 0 FROM generate_series(1, %s::integer) n",
    "uuid": "INSERT INTO project_voucher SELECT gen_random_uuid() FROM generate_series(1, %s::integer)",
}


class Case(NamedTuple):
    """A job of `benchmarks.project.loops`, its conditions, and the name of the case to compare it with."""

    name: str
    job: str
    baseline: str | None = None
    keys: str = "integer"
    work: str = "insert"
    snapshot: bool = False


BY_ROW, BY_PAGE = "atomic() for each row", "atomic() for 500 rows"
INSERT_CASES = (
    Case(BY_ROW, "row_by_row_loop"),
    Case("each()", "each_loop", BY_ROW),
    Case("each(), UUIDs", "each_loop", BY_ROW, keys="uuid"),
    Case(f"{BY_ROW}, snapshot", "row_by_row_loop", snapshot=True),
    Case("each(), snapshot", "each_loop", f"{BY_ROW}, snapshot", snapshot=True),
    Case(BY_PAGE, "page_by_page_loop"),
    Case("each_batch()", "each_batch_loop", BY_PAGE),
    Case("each_batch(), snapshot", "each_batch_loop", BY_PAGE, snapshot=True),
)
SMALL_LISTING = Case("listing a tenth as many UUIDs", "listing_loop", keys="uuid", work="none")
LARGE_CASES = (
    Case(f"{BY_PAGE}, no work", "page_by_page_loop", work="none"),
    Case("each_batch(), no work", "each_batch_loop", f"{BY_PAGE}, no work", work="none"),
    Case("listing UUIDs", "listing_loop", keys="uuid", work="none"),
)


def measure(harness: Harness, *, inserts: int, rows: int, rounds: int) -> list[dict[str, Any]]:
    """Run the loops with so many `inserts` in each round, and then over so many `rows` without work."""
    runs = [
        (turn, case, inserts)
        for turn in range(rounds)
        for case in (reversed(INSERT_CASES) if turn % 2 else INSERT_CASES)
    ]
    runs += [*((0, case, rows) for case in LARGE_CASES), (0, SMALL_LISTING, max(1, rows // 10))]
    return [
        {"round": turn} | try_run(harness, case.name, run_loop, harness, case, count)
        for turn, case, count in runs
    ]


def run_loop(harness: Harness, case: Case, rows: int) -> dict[str, Any]:
    """Return the rows per second, the µs of CPU time per row, and the worker's peak memory in MB."""
    contestant = job_overhead.backwave_contestant(
        case.job, BENCH_LOOP_WORK=case.work, BENCH_LOOP_KEYS=case.keys, BENCH_SNAPSHOT="1" * case.snapshot
    )
    with harness.sandbox(contestant) as sandbox, sandbox.connection() as connection:
        connection.execute("TRUNCATE project_account")
        connection.execute(FILL_SQL[case.keys], [rows])
        timestamps = sandbox.create_timestamps(2)
        sandbox.run_client("enqueue_backlog", 1)
        sandbox.vacuum_and_analyze()
        with sandbox.run_workers(1) as running:
            drain.wait_for_workers(harness, sandbox, timestamps, running, 1)
            before = drain.sample_usage(sandbox, running)
            began = timestamps.open_gate()
            if not wait_for(timestamps.all_ran, drain.DRAIN_TIMEOUT, running):
                raise TimeoutError(f"The loop has not finished {rows:,} rows.\n{running.log_tail()}")
            client, server, _ = (
                None if then is None else (now - then) / rows
                for then, now in zip(before, drain.sample_usage(sandbox, running), strict=True)
            )
            [(peak, _)] = running.memory_usage(timestamps.path)
        rate = rows / (timestamps.ran_at(1) - began) * 1e9
        [(charges,)] = connection.execute("SELECT count(*) FROM project_charge")
        if case.work == "insert" and charges != rows:
            raise RuntimeError(f"The loop has inserted {charges:,} rows instead of {rows:,}.")
    return {"rows": rows, "rate": rate, "client": client, "server": server, "peak": peak}


def ratio_cells(results: Sequence[costs.Result], case: str, baseline: str | None) -> list[str]:
    """Return a case's rate and its CPU time, each as a multiple of its baseline's."""
    return [
        format_ratio_with_interval(costs.ratios_by_round(results, case, baseline, figure))
        if baseline
        else "–"
        for figure in (costs.wall_clock_rate, costs.total_cpu_time)
    ]


RATIO_HEADERS = ("of the hand-written rate", "of its CPU time")


def render_section(results: Sequence[costs.Result]) -> str:
    """Render the results as a Markdown table."""

    def row(case: Case) -> tuple[str, ...]:
        return (
            case.name,
            *(format_rate(costs.case_median(results, case.name, key)) for key in ("rows", "rate")),
            *(
                format_number(costs.case_median(results, case.name, key))
                for key in ("client", "server", "peak")
            ),
            *ratio_cells(results, case.name, case.baseline),
        )

    head = ("loop", "rows", "per second", *costs.COST_HEADERS[:2], "peak memory, MB", *RATIO_HEADERS)
    return markdown_table(head, [row(case) for case in (*INSERT_CASES, *LARGE_CASES, SMALL_LISTING)])
