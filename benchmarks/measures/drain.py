"""`--drain`: how fast workers finish jobs that were enqueued beforehand.

The jobs are enqueued before the workers start. Each process's first job waits at a start gate, which opens
when all processes are ready. Timing runs from then until the last handler has run *and* the contestant's
table has no unfinished job. The table is polled every 5 ms, starting after the last handler. Brokers keep no
record of finished jobs, so their runs end at the last handler's timestamp.

Over the same span it takes the CPU time of the workers with their children, and of all processes of
the database server if that runs on this machine. A broker's is not taken.

Each queue runs with its default settings and tuned: empty jobs with one and two workers, and jobs with two
ORM queries with one. With django_backwave's log on, timing also waits for the last job's line.

A short run would largely measure the workers' ramp-up. So the first round is repeated with more jobs until it
lasts `--drain-seconds`. From then on every round counts, and a failed one counts as a rate of 0.

The machine's speed changes from one second to the next. So django_backwave and pgqueuer, which are close, run
next to each other for many more rounds than the others.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

from benchmarks import costs, cpu
from benchmarks.contestants import BACKWAVE, BY_NAME, DEFAULT_LOG_ENV, Contestant
from benchmarks.environment import print_progress, summarize_error
from benchmarks.figures import format_number, format_rate, format_ratio, markdown_table, median, ratio
from benchmarks.harness import LOG_NAME, POLL_SECONDS, Harness, Sandbox, wait_at_gate, wait_for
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
DEFAULTS, TUNED = "defaults", "tuned"
EMPTY_JOB, ORM_JOB = "empty", "two ORM queries"
#: What our worker's line about a job contains.
JOB_LINE_MARKER = b"action=attempt_ended"


class Variant(NamedTuple):
    """One way to drain. The field names are also keys of a result."""

    settings: str
    job: str
    processes: int

    def apply_to(self, contestant: Contestant) -> Contestant | None:
        """Return the contestant as it runs in this variant, or None if it takes no part."""
        if contestant.defaults is None:  # no real queue, but the limit for tuned ones
            return contestant if (self.settings, self.job) == (TUNED, EMPTY_JOB) else None
        contestant = contestant.with_defaults() if self.settings == DEFAULTS else contestant
        return contestant.with_orm_job() if self.job == ORM_JOB else contestant


VARIANTS = tuple(
    Variant(settings, job, processes)
    for settings in (DEFAULTS, TUNED)
    for job, processes in ((EMPTY_JOB, 1), (EMPTY_JOB, 2), (ORM_JOB, 1))
)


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
    """Drain in each variant, for at least ``seconds`` each, beginning with a backlog of ``jobs``.

    django_backwave and pgqueuer run ``paired`` rounds.
    """
    results = []
    backlogs: dict[tuple[str, Variant], int] = {}
    for turn, lineup in enumerate(costs.plan_rounds(contestants, (BACKWAVE, RIVAL), rounds, paired)):
        for variant in VARIANTS:
            for contestant in filter(None, map(variant.apply_to, lineup)):
                if backlog := backlogs.get((contestant.name, variant)):
                    result = try_run(harness, contestant, variant.processes, backlog)
                else:
                    # Two workers need at least the backlog that one has needed.
                    of_one = backlogs.get((contestant.name, variant._replace(processes=1)))
                    backlog = of_one or min(jobs, contestant.max_jobs or jobs)
                    result = run_long_enough(harness, contestant, variant.processes, backlog, seconds)
                backlogs[contestant.name, variant] = next_backlog(result, seconds) or backlog
                results.append({**result, **variant._asdict(), "round": turn})
                description = result.get("error", f"{result.get('rate', 0):,.0f} jobs/s")
                print_progress(
                    f"  round {turn + 1}: {contestant.name}, {variant.settings}, {variant.job}, "
                    f"{variant.processes} process(es): {description}"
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
        jobs = next_backlog(result, seconds)


def next_backlog(result: dict[str, Any], seconds: int) -> int | None:
    """Return the jobs for the next run: more if this one was too short. None if it has failed."""
    if "error" in result or result["seconds"] >= seconds:
        return result.get("jobs")
    return math.ceil(result["rate"] * seconds * BACKLOG_MARGIN / 100) * 100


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
            if DEFAULT_LOG_ENV in sandbox.environment and contestant.name.startswith(BACKWAVE.name):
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
    contestant = sandbox.contestant
    wanted = processes * (contestant.fork_count or (sandbox.concurrency if contestant.forks else 1))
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
    lines, rest, read_at = 0, b"", 0

    def is_complete() -> bool:
        nonlocal lines, rest, read_at
        read_at = time.monotonic_ns()  # first, because reading and counting are the harness's time
        whole, _, rest = (rest + log.read()).rpartition(b"\n")
        lines += whole.count(JOB_LINE_MARKER)
        return lines >= jobs

    with (sandbox.folder / LOG_NAME).open("rb") as log:
        if not wait_for(is_complete, SETTLE_TIMEOUT, running):
            raise TimeoutError(f"The log had lines for {lines} of {jobs} jobs after {SETTLE_TIMEOUT} s.")
    return read_at


def medians(results: Sequence[dict[str, Any]], key: str = "rate") -> dict[tuple[str, int], float]:
    """Return the median of a number for each contestant and count of processes. A failed run's rate is 0."""
    groups: dict[tuple[str, int], list[float]] = {}
    for result in results:
        if key in result or key == "rate":
            groups.setdefault((result["contestant"], result["processes"]), []).append(result.get(key, 0.0))
    return {group: median(values) for group, values in groups.items()}


def rate_ratios_to_rival(results: Sequence[dict[str, Any]], processes: int) -> list[float | None]:
    """Return our rate as a multiple of pgqueuer's, for each round. It is 0 if either run has failed."""
    runs = [
        {**result, "case": result["contestant"]} for result in results if result["processes"] == processes
    ]
    return [
        each or 0.0 for each in costs.ratios_by_round(runs, BACKWAVE.name, RIVAL.name, costs.wall_clock_rate)
    ]


def render_section(results: Sequence[dict[str, Any]]) -> str:
    """Render the drains with default settings, the tuned ones, and what was tuned."""
    parts = [f"In *{ORM_JOB}*, one process runs jobs that read a row and save it. All other jobs are empty."]
    if with_defaults := [result for result in results if result["settings"] == DEFAULTS]:
        parts += ["### With each queue's defaults", render_tables(with_defaults)]
    if tuned := [result for result in results if result["settings"] == TUNED]:
        queues = [BY_NAME[name] for name in dict.fromkeys(result["contestant"] for result in tuned)]
        rows = [(each.name, each.defaults.tuned) for each in queues if each.defaults]
        parts += ["### Tuned", "For every queue, Django has `CONN_MAX_AGE=None` and logs only warnings."]
        parts.append(markdown_table(("contestant", "what else was tuned"), rows).replace("---:", "---"))
        parts.append(render_tables(tuned))
    return "\n\n".join(parts)


def render_tables(results: Sequence[dict[str, Any]]) -> str:
    """Render the rates, memory, job counts and CPU time of one setup, and the ratios to pgqueuer."""
    empty, orm = ([result for result in results if result["job"] == job] for job in (EMPTY_JOB, ORM_JOB))
    found, with_queries = medians(empty), medians(orm)
    client, server = medians(empty, "client"), medians(empty, "server")
    baseline = found.get((BASELINE_NAME, 2))
    rows = []
    for name in dict.fromkeys(result["contestant"] for result in results):
        one, two = found.get((name, 1)), found.get((name, 2))
        mine = [result for result in empty if result["contestant"] == name]
        spread = [result.get("rate", 0.0) for result in mine if result["processes"] == 2]
        rows.append(
            (
                name,
                format_rate(one),
                format_rate(two),
                f"{format_rate(min(spread))} … {format_rate(max(spread))}" if spread else "–",
                format_rate(with_queries.get((name, 1))),
                *([format_ratio(ratio(two, baseline))] if baseline else []),
                format_number(median(peak for result in mine for peak in result.get("memory", ())), digits=0),
                format_rate(max((result["jobs"] for result in mine if "jobs" in result), default=None)),
                format_number(client.get((name, 1)), digits=0),
                format_number(server.get((name, 1)), digits=0),
            )
        )
    head = (
        *("contestant", "1 process", "2 processes", "lowest … highest", ORM_JOB),
        *([f"of {BASELINE_NAME}"] if baseline else []),
        *("MB per worker", "jobs"),  # the largest backlog
        *("worker, µs per job", "server, µs per job"),  # with one process
    )
    shares = {
        "1 process": rate_ratios_to_rival(empty, 1),
        "2 processes": rate_ratios_to_rival(empty, 2),
        ORM_JOB: rate_ratios_to_rival(orm, 1),
    }
    return markdown_table(head, rows) + costs.render_rate_ratios(RIVAL.name, shares)
