"""`--drain`: how fast workers finish jobs that were enqueued beforehand.

The jobs are enqueued before the workers start. Each process's first job waits at a start gate, which opens
when all processes are ready. Timing runs from then until the last handler has run *and* the contestant's
table has no unfinished job. The table is polled every 5 ms, starting after the last handler. Brokers keep no
record of finished jobs, so their runs end at the last handler's timestamp.

Over the same span it takes the CPU time of the workers with their children, and of all processes of
the database server if that runs on this machine. A broker's is not taken.

A short run would largely measure the workers' ramp-up. So a run that ends within `--drain-seconds` doesn't
count, and is repeated with more jobs, which that contestant keeps for its later rounds.

The machine's speed changes from one second to the next. So django_backwave and pgqueuer, which are close, run
next to each other for many more rounds than the others.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from typing import Any

from benchmarks import costs, cpu
from benchmarks.contestants import BACKWAVE, Contestant
from benchmarks.environment import print_progress, summarize_error
from benchmarks.figures import format_number, format_rate, format_ratio, markdown_table, median, ratio
from benchmarks.harness import POLL_SECONDS, Harness, Sandbox, wait_at_gate, wait_for
from benchmarks.measures.steady_latency import RIVAL
from benchmarks.processes import Workers
from benchmarks.timestamps import TimestampFile

#: Seconds to wait for all jobs of a run.
DRAIN_TIMEOUT = 300.0
#: Seconds to wait for the last results to be recorded, after the last handler has run.
SETTLE_TIMEOUT = 30.0
#: A repeated run gets this many times the jobs that would just last long enough, as later runs may be faster.
BACKLOG_MARGIN = 1.4
BASELINE_NAME = "raw-psycopg"
#: The environment variable that turns on the worker's default logging of each job.
DEFAULT_LOG_ENV = "BENCH_DEFAULT_LOG"


@dataclass(frozen=True, slots=True)
class DrainResult:
    """The throughput and resource usage of one run."""

    contestant: str
    processes: int
    jobs: int
    seconds: float
    rate: float
    settled_after: float | None  # seconds from the last handler to the last record
    runs: int  # handler calls; exceeds `jobs` if some ran twice
    memory: list[float]  # peak MB of each worker with its children
    client: float  # µs of the workers' CPU time for each job
    server: float | None  # µs of the database server's CPU time for each job
    statements: float | None  # for each job, if they were counted


def measure(
    harness: Harness, contestants: Sequence[Contestant], *, jobs: int, seconds: int, rounds: int, paired: int
) -> list[dict[str, Any]]:
    """Drain with one and two workers, for at least ``seconds`` each, beginning with a backlog of ``jobs``.

    django_backwave and pgqueuer run ``paired`` rounds.
    """
    results = []
    backlogs: dict[tuple[str, int], int] = {}
    for turn, lineup in enumerate(costs.plan_rounds(contestants, (BACKWAVE, RIVAL), rounds, paired)):
        for processes in (1, 2):
            for contestant in lineup:
                # Two workers need at least the backlog that one has needed.
                first = backlogs.get((contestant.name, 1), min(jobs, contestant.max_jobs or jobs))
                backlog = backlogs.get((contestant.name, processes), first)
                result = run_long_enough(harness, contestant, processes, backlog, seconds)
                backlogs[contestant.name, processes] = result.get("jobs", backlog)
                results.append({**result, "round": turn})
                description = result.get("error", f"{result.get('rate', 0):,.0f} jobs/s")
                print_progress(
                    f"  round {turn + 1}: {contestant.name}, {processes} process(es): {description}"
                )
    return results


def run_long_enough(
    harness: Harness, contestant: Contestant, processes: int, jobs: int, seconds: int
) -> dict[str, Any]:
    """Run with more and more jobs, and return the first run that has lasted ``seconds`` or has failed."""
    while True:
        result = try_run(harness, contestant, processes, jobs)
        if "error" in result or result["seconds"] >= seconds:
            return result
        print_progress(f"  {contestant.name}: {jobs:,} jobs took only {result['seconds']:.1f} s")
        jobs = math.ceil(result["rate"] * seconds * BACKLOG_MARGIN / 1000) * 1000


def try_run(harness: Harness, contestant: Contestant, processes: int, jobs: int) -> dict[str, Any]:
    """Run once. On failure, return an error result so that the other runs continue."""
    try:
        return asdict(run_once(harness, contestant, processes, jobs))
    except Exception as error:
        harness.add_note(f"{contestant.name} with {processes} process(es) failed: {summarize_error(error)}")
        return {
            "contestant": contestant.name,
            "processes": processes,
            "error": f"failed: {type(error).__name__}",
        }


def run_once(
    harness: Harness, contestant: Contestant, processes: int, jobs: int, *, counted: bool = False
) -> DrainResult:
    """Run one drain. With ``counted``, a proxy counts the statements, which distorts the timings."""
    with harness.sandbox(contestant) as sandbox, sandbox.use_proxy() if counted else nullcontext():
        timestamps = sandbox.create_timestamps(jobs)
        sandbox.run_client("enqueue_backlog", jobs)
        sandbox.vacuum_and_analyze()
        # Connect before the clock starts: a new connection takes a fiftieth of a fast run.
        with (
            sandbox.cursor() if contestant.unfinished_sql else nullcontext() as cursor,
            sandbox.run_workers(processes) as running,
        ):
            wait_for_workers(harness, sandbox, timestamps, running, processes)
            before = sample_usage(sandbox, running)
            begin = timestamps.open_gate()
            if not wait_for(timestamps.all_ran, DRAIN_TIMEOUT, running):
                raise TimeoutError(
                    f"{timestamps.run_count()} of {jobs} jobs ran in {DRAIN_TIMEOUT} s.\n{running.log_tail()}"
                )
            last = timestamps.last_ran_at()
            end = wait_until_settled(sandbox, cursor) if contestant.unfinished_sql else last
            if DEFAULT_LOG_ENV in sandbox.environment:
                end = wait_until_logged(sandbox, running, jobs)
            client, server, statements = (
                None if then is None else (now - then) / jobs
                for then, now in zip(before, sample_usage(sandbox, running), strict=True)
            )
            note_per_job_logging(harness, sandbox, jobs)
            return DrainResult(
                contestant=contestant.name,
                processes=processes,
                jobs=jobs,
                seconds=(end - begin) / 1e9,
                rate=jobs / (end - begin) * 1e9,
                settled_after=(end - last) / 1e9 if contestant.unfinished_sql else None,
                runs=timestamps.run_count(),
                memory=[peak for peak, _ in running.memory_usage()],
                client=client,
                server=server,
                statements=statements,
            )


def sample_usage(sandbox: Sandbox, running: Workers) -> tuple[float, float | None, int | None]:
    """Return the cumulative worker CPU µs, server CPU µs and statement count; None where unknown."""
    return (
        running.cpu_seconds() * 1e6,
        cpu.process_tree_seconds(sandbox.server_pid) * 1e6 if sandbox.server_pid else None,
        sandbox.proxy.statement_count() if sandbox.proxy else None,
    )


def open_gate(
    harness: Harness, sandbox: Sandbox, timestamps: TimestampFile, running: Workers, processes: int
) -> int:
    """Wait for all processes and open the gate; return the instant in nanoseconds."""
    wait_for_workers(harness, sandbox, timestamps, running, processes)
    return timestamps.open_gate()


def wait_for_workers(
    harness: Harness, sandbox: Sandbox, timestamps: TimestampFile, running: Workers, processes: int
) -> None:
    """Wait until all worker processes have reached the start gate."""
    wanted = processes * (sandbox.concurrency if sandbox.contestant.forks else 1)
    came = wait_at_gate(sandbox, timestamps, running, wanted)
    if not came:
        raise TimeoutError(f"No worker took a job.\n{running.log_tail()}")
    if came < wanted:
        harness.add_note(
            f"{sandbox.contestant.name}: {came} of {wanted} processes had a job when the gate opened"
        )


def note_per_job_logging(harness: Harness, sandbox: Sandbox, jobs: int) -> None:
    """Add a note if the workers log every job, which makes the comparison unfair."""
    if DEFAULT_LOG_ENV not in sandbox.environment and sandbox.read_log().count("\n") >= jobs:
        harness.add_note(f"{sandbox.contestant.name} logs each job, which slows it down")


def wait_until_settled(sandbox: Sandbox, cursor: Any) -> int:
    """Wait until the contestant's table has recorded all jobs; return the instant in nanoseconds."""
    deadline = time.monotonic() + SETTLE_TIMEOUT
    while time.monotonic() < deadline:
        cursor.execute(sandbox.contestant.unfinished_sql)
        [(unfinished,)] = cursor.fetchall()
        if not unfinished:
            return time.monotonic_ns()
        time.sleep(POLL_SECONDS)
    raise TimeoutError(f"Jobs whose handlers have run were not recorded as done within {SETTLE_TIMEOUT} s.")


def wait_until_logged(sandbox: Sandbox, running: Workers, jobs: int) -> int:
    """Wait until the log, which may lag, has a line for every job. Return the time in nanoseconds."""

    def is_complete() -> bool:
        log = sandbox.read_log()
        if "action=notify_behind" in log:
            raise RuntimeError("A round was left out, because the worker outran its log and dropped lines.")
        return log.count("action=attempt_ended") >= jobs

    if not wait_for(is_complete, SETTLE_TIMEOUT, running):
        raise TimeoutError(f"The log did not tell of each job within {SETTLE_TIMEOUT} s.")
    return time.monotonic_ns()


def medians(results: Sequence[dict[str, Any]], key: str = "rate") -> dict[tuple[str, int], float]:
    """Return the median of a number for each contestant and count of processes."""
    groups: dict[tuple[str, int], list[float]] = {}
    for result in results:
        if key in result:
            groups.setdefault((result["contestant"], result["processes"]), []).append(result[key])
    return {group: median(values) for group, values in groups.items()}


def rate_ratios_to_rival(results: Sequence[dict[str, Any]], processes: int) -> list[float | None]:
    """Return our rate as a multiple of pgqueuer's, for each round."""
    runs = [
        {**result, "case": result["contestant"]} for result in results if result["processes"] == processes
    ]
    return costs.ratios_by_round(runs, BACKWAVE.name, RIVAL.name, costs.wall_clock_rate)


def render_section(results: Sequence[dict[str, Any]]) -> str:
    """Render the table of rates, ratios to the baseline, memory, job counts and CPU time."""
    found = medians(results)
    client, server = medians(results, "client"), medians(results, "server")
    rows = []
    for name in dict.fromkeys(result["contestant"] for result in results):
        one, two = found.get((name, 1)), found.get((name, 2))
        mine = [result for result in results if result["contestant"] == name and "rate" in result]
        spread = [result["rate"] for result in mine if result["processes"] == 2]
        rows.append(
            (
                name,
                format_rate(one),
                format_rate(two),
                f"{format_rate(min(spread))} … {format_rate(max(spread))}" if spread else "–",
                format_ratio(ratio(two, found.get((BASELINE_NAME, 2)))),
                format_number(median(peak for result in mine for peak in result["memory"]), digits=0),
                format_rate(max((result["jobs"] for result in mine), default=None)),
                format_number(client.get((name, 1)), digits=0),
                format_number(server.get((name, 1)), digits=0),
            )
        )
    head = (
        *("contestant", "1 process", "2 processes", "lowest … highest", "of raw-psycopg", "MB per worker"),
        "jobs",  # the largest backlog
        *("worker, µs per job", "server, µs per job"),  # with one process
    )
    shares = [rate_ratios_to_rival(results, processes) for processes in (1, 2)]
    return markdown_table(head, rows) + costs.render_rate_ratios(
        RIVAL.name, dict(zip(head[1:3], shares, strict=True))
    )
