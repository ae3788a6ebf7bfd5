"""The performance targets, and checks of the results against them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from benchmarks import costs, enqueue_cases
from benchmarks.contestants import ALL_CONTESTANTS
from benchmarks.figures import format_number, format_rate, format_ratio, markdown_table, ratio
from benchmarks.measures import (
    celery,
    drain,
    enqueue,
    forks,
    job_overhead,
    large_tables,
    loops,
    low_rate_cost,
    pickup,
    runners,
    sequences,
    sqlite,
    startup,
    steady_latency,
    steps,
)

type Results = Sequence[Mapping[str, Any]]

BACKWAVE_NAMES = ("django_backwave", "django_backwave-async")
#: Statements for each job at one job a second, by the number of workers.
MAX_LOW_RATE_STATEMENTS = {1: 5, 3: 16}
MAX_IDLE_STATEMENTS, MAX_LIMITED_ROUND_TRIPS = 74, 2
#: The 99th percentile of the waits beside a prune, as a multiple of the usual one.
MAX_PRUNE_SLOWDOWN = 2.0
#: CPU time, as a multiple of that in the project without the app.
MAX_STARTUP_RATIOS = {startup.SETUP: 1.25, startup.CHECK: 1.35, startup.MIGRATE: 1.6, startup.TEST: 1.7}
MIN_LARGE_TABLE_RATIOS = {
    large_tables.BACKLOG: 0.8,
    large_tables.FUTURE: 0.8,
    large_tables.QUEUES: 0.8,
    large_tables.SNAPSHOT_HELD: 0.7,
}
MIN_BULK_ENQUEUE_RATIO = 0.8
#: The limit is these milliseconds, or MAX_PICKUP_RATIO times the best database rival's if that is higher.
MAX_PICKUP_MS = {"p50": 2.5, "p99": 5.0}
MAX_PICKUP_RATIO = 1.2
#: Half of the poll interval.
MAX_POLLED_PICKUP_MS = pickup.POLL_SECONDS * 1000 / 2
#: An enqueue in a request: its CPU time in ORM inserts, and its statements.
MAX_REQUEST_CPU_RATIOS = {
    enqueue_cases.NEW_KEY: 2.0,
    enqueue_cases.MODEL_KEY: 2.4,
    enqueue_cases.IN_SEQUENCE: 2.9,
    enqueue_cases.EXISTING_KEY: 4.0,
    enqueue_cases.WITH_PARENT: 3.0,
}
MAX_REQUEST_STATEMENTS = {
    enqueue_cases.PLAIN: 1,
    enqueue_cases.WITH_TAG: 1,
    enqueue_cases.WITH_EXPIRES: 1,
    enqueue_cases.NEW_KEY: 4,
    enqueue_cases.EXISTING_KEY: 5,
    enqueue_cases.WITH_PARENT: 6,
}
#: Speed relative to the baseline, measured in CPU time.
MIN_ATOMIC_RATIO, MIN_LOGGED_RATIO = 0.5, 0.75
MAX_ATOMIC_STATEMENTS = 6
#: Milliseconds of CPU time that a job may take more in a runner than in a thread.
MAX_RUNNER_EXTRA_MS = 3.0
#: The caller's CPU time for a `delay()` on backwave://, as a multiple of that on Redis.
MAX_DELAY_CPU_RATIO = 1.5
#: The share of a core that an idle worker may take while jobs sleep.
MAX_IDLE_CORE_FRACTION = 0.01
#: The median wait of jobs that come steadily, as a multiple of pgqueuer's.
MAX_LATENCY_RATIO = 1.2
#: A job's CPU time in the long sequence, as a multiple of that in the short one.
MAX_LONG_SEQUENCE_RATIO = 1.2
#: The CPU time of a loop with one insert per row, as a multiple of a hand-written loop's.
MAX_LOOP_CPU_RATIO = 1.2
#: A loop's peak memory over the large table, as a multiple of that over the small one.
MAX_LOOP_MEMORY_RATIO = 1.05
MIN_SQLITE_RATE = 1500.0
MAX_MEMORY_MB, MAX_MEMORY_GROWTH = 70.0, 0.02


@dataclass(frozen=True, slots=True)
class Target:
    """A metric's target, its measured value, and whether the target was reached."""

    figure: str
    wanted: str
    measured: str
    reached: bool | None  # None if it was not measured

    @classmethod
    def at_least(cls, figure: str, wanted: float, value: float | None, formatter: Any) -> Target:
        """Check a value against a lower bound."""
        return cls(
            figure, f"≥ {formatter(wanted)}", formatter(value), None if value is None else value >= wanted
        )

    @classmethod
    def at_most(cls, figure: str, wanted: float, value: float | None, formatter: Any) -> Target:
        """Check a value against an upper bound."""
        return cls(
            figure, f"≤ {formatter(wanted)}", formatter(value), None if value is None else value <= wanted
        )


def check_targets(results: Mapping[str, Results]) -> list[Target]:
    """Check the targets of all measures in the results."""
    return [
        target
        for name, results in results.items()
        if name in CHECKS_BY_MEASURE
        for target in CHECKS_BY_MEASURE[name](results)
    ]


def check_low_rate_cost(results: Results) -> Iterator[Target]:
    """Statements and CPU time at one job a second, the idle worker, a limited job and the prune."""
    for workers, wanted in MAX_LOW_RATE_STATEMENTS.items():
        count = low_rate_cost.mean_statements(results, low_rate_cost.case_name(BACKWAVE_NAMES[0], 1, workers))
        figure = f"one job a second, {workers} at work: statements, rounded"
        yield Target.at_most(figure, wanted, count and round(count), format_count)
    cost = low_rate_cost.cpu_ratio_to_rival(results, BACKWAVE_NAMES[0], 1, 1)
    yield Target.at_most(
        f"one job a second: CPU time, beside {steady_latency.RIVAL.name}", 1.0, cost, format_ratio
    )
    count = low_rate_cost.mean_statements(results, f"{BACKWAVE_NAMES[0]}, {low_rate_cost.IDLE}")
    yield Target.at_most(
        "an idle worker: statements a minute", MAX_IDLE_STATEMENTS, count and round(count), format_count
    )
    trips = costs.case_median(results, low_rate_cost.LIMITED, "trips")
    yield Target.at_most(
        f"{low_rate_cost.LIMITED}: round trips to its start", MAX_LIMITED_ROUND_TRIPS, trips, format_count
    )
    yield Target.at_most(
        "waits beside a prune: p99, of the usual",
        MAX_PRUNE_SLOWDOWN,
        low_rate_cost.prune_slowdown(results),
        format_ratio,
    )


def check_startup(results: Results) -> Iterator[Target]:
    """Check each command's CPU time against the project without the app."""
    for command, wanted in MAX_STARTUP_RATIOS.items():
        yield Target.at_most(
            f"startup, {command}", wanted, startup.overhead_ratio(results, command), format_ratio
        )


def check_enqueue(results: Results) -> Iterator[Target]:
    """Check the bulk enqueue rate against pgqueuer's."""
    rates, way, other = enqueue.medians(results), enqueue.BULK, "pgqueuer"
    if (other, way) in rates and (BACKWAVE_NAMES[0], way) in rates:
        share = ratio(rates[BACKWAVE_NAMES[0], way], rates[other, way])
        yield Target.at_least(f"enqueue {way}, beside {other}", MIN_BULK_ENQUEUE_RATIO, share, format_ratio)


def check_pickup(results: Results) -> Iterator[Target]:
    """Check the latency of an idle worker."""
    best = {key: best_rival_latency(results, key) for key in MAX_PICKUP_MS}
    for result in results:
        if result["contestant"] != BACKWAVE_NAMES[0]:
            continue
        if result["case"] == pickup.POLLED:
            yield Target.at_most(
                "pick-up without notifications, p50",
                MAX_POLLED_PICKUP_MS,
                result.get("p50"),
                format_milliseconds,
            )
            continue
        for key, wanted in MAX_PICKUP_MS.items():
            limit = max(wanted, MAX_PICKUP_RATIO * (best[key] or 0))
            yield Target.at_most(
                f"pick-up, {result['case']}, {key}", limit, result.get(key), format_milliseconds
            )


def best_rival_latency(results: Results, key: str) -> float | None:
    """Return the lowest latency of the other database queues, excluding the raw baselines."""
    others = {
        contestant.name
        for contestant in ALL_CONTESTANTS
        if contestant.service == "postgres" and not contestant.name.startswith(("django_backwave", "raw-"))
    }
    return min(
        (result[key] for result in results if result["contestant"] in others and key in result), default=None
    )


def check_request(results: Results) -> Iterator[Target]:
    """Check an enqueue's statement count, and its CPU time against an ORM insert and Celery."""
    for case, wanted in MAX_REQUEST_CPU_RATIOS.items():
        cost = costs.median_ratio(results, case, enqueue_cases.ORM_INSERT)
        yield Target.at_most(f"request, enqueue {case}: in ORM inserts", wanted, cost, format_ratio)
    cost = costs.median_ratio(results, enqueue_cases.PLAIN, enqueue_cases.DELAY_ON_REDIS)
    yield Target.at_most(
        f"request, enqueue {enqueue_cases.PLAIN}: beside {enqueue_cases.DELAY_ON_REDIS}",
        1.0,
        cost,
        format_ratio,
    )
    cost = costs.median_ratio(
        results,
        enqueue_cases.DELAY_ON_BACKWAVE,
        enqueue_cases.DELAY_ON_REDIS,
        lambda result: result.get("client"),
    )
    yield Target.at_most(
        f"request, {enqueue_cases.DELAY_ON_BACKWAVE}: the caller's time, beside Redis",
        MAX_DELAY_CPU_RATIO,
        cost,
        format_ratio,
    )
    yield check_statements(
        f"request, {enqueue_cases.DELAY_ON_BACKWAVE}", 1, results, enqueue_cases.DELAY_ON_BACKWAVE
    )
    for case, wanted in MAX_REQUEST_STATEMENTS.items():
        yield check_statements(f"request, enqueue {case}", wanted, results, case)


def check_work(results: Results) -> Iterator[Target]:
    """Check the atomic job's cost against the loop without a queue."""
    share = job_overhead.speed_ratio_to_baseline(results, job_overhead.ATOMIC)
    yield Target.at_least("work, atomic job: of the bare loop's speed", MIN_ATOMIC_RATIO, share, format_ratio)
    yield check_statements("work, atomic job", MAX_ATOMIC_STATEMENTS, results, job_overhead.ATOMIC)


def check_features(results: Results) -> Iterator[Target]:
    """Check the overhead of the default logging."""
    share = job_overhead.speed_ratio_to_baseline(results, job_overhead.LOGGED)
    yield Target.at_least(
        f"features, {job_overhead.LOGGED}: of the plain drain", MIN_LOGGED_RATIO, share, format_ratio
    )


def check_runners(results: Results) -> Iterator[Target]:
    """Check a job's extra CPU time in a runner, compared with a thread."""
    figure = "runners, CPU time for a job: more than in a thread"
    yield Target.at_most(figure, MAX_RUNNER_EXTRA_MS, runners.extra_cpu_ms(results), format_milliseconds)


def check_forks(results: Results) -> Iterator[Target]:
    """Check the cost of a process per task, and the memory of four slots, against Celery's worker."""
    for rival in celery.RIVALS:
        share = forks.cpu_ratio_to(results, rival.name)
        yield Target.at_most(
            f"forks, a task with a new process: beside {rival.name}", 1.0, share, format_ratio
        )
        share = forks.memory_ratio_to(results, rival.name)
        yield Target.at_most(f"forks, memory of four slots: beside {rival.name}", 1.0, share, format_ratio)


def check_steps(results: Results) -> Iterator[Target]:
    """Check the cost of a step, of waking a job, and of sleeping jobs."""
    yield check_statements(f"steps, {steps.PLAIN}", 1, results, steps.PLAIN)
    cost = costs.median_ratio(results, steps.PLAIN, steps.ABSURD)
    yield Target.at_most(f"steps, {steps.PLAIN}: CPU time, beside django-absurd", 1.0, cost, format_ratio)
    reads = costs.case_median(results, steps.LONG_JOB, "reads")
    figure = f"steps, waking a {steps.LONG_JOB}: reads of its steps, rounded"
    yield Target.at_most(figure, 1, reads and round(reads), format_count)
    idle = steps.result_with_sleeping_jobs(results)
    figure = f"steps, {idle.get('case', 'sleepers')}"
    yield Target.at_most(f"{figure}: leases", 0, idle.get("leases"), format_count)
    yield Target.at_most(
        f"{figure}: an idle worker's share of a core",
        MAX_IDLE_CORE_FRACTION,
        idle.get("client"),
        format_percent,
    )


def check_loops(results: Results) -> Iterator[Target]:
    """Check a loop's CPU time against a hand-written loop's, and its memory over a larger table."""
    each, hand_written = (loops.case_name(loop, loops.INSERT) for loop in (loops.EACH, loops.HAND_WRITTEN))
    cost = costs.median_ratio(results, each, hand_written)
    yield Target.at_most("loops: of a hand-written loop's CPU time", MAX_LOOP_CPU_RATIO, cost, format_ratio)
    large, small = (loops.case_name(loops.EACH, work) for work in (loops.LARGE_TABLE, loops.SMALL_TABLE))
    growth = costs.median_ratio(results, large, small, lambda result: result.get("peak"))
    yield Target.at_most("loops: memory with ten times the rows", MAX_LOOP_MEMORY_RATIO, growth, format_ratio)


def check_sequences(results: Results) -> Iterator[Target]:
    """Check the cost of a longer backlog, and the rates against procrastinate's."""
    growth = costs.median_ratio(results, sequences.LONG_SEQUENCE, sequences.SHORT_SEQUENCE)
    yield Target.at_most(
        "sequences: CPU time per job with ten times the backlog",
        MAX_LONG_SEQUENCE_RATIO,
        growth,
        format_ratio,
    )
    for case in (sequences.SHORT_SEQUENCE, sequences.LONG_SEQUENCE, sequences.MANY_SEQUENCES):
        share = costs.median_ratio(results, case, sequences.rival_case_name(case), costs.wall_clock_rate)
        yield Target.at_least(f"sequences, {case}: of procrastinate's rate", 1.0, share, format_ratio)


def check_steady_latency(results: Results) -> Iterator[Target]:
    """Check the median latency against pgqueuer's."""
    wait = steady_latency.latency_ratio_to_rival(results, BACKWAVE_NAMES[0])
    yield Target.at_most(
        f"arrival, median wait: beside {steady_latency.RIVAL.name}", MAX_LATENCY_RATIO, wait, format_ratio
    )


def check_statements(figure: str, wanted: int, results: Results, case: str) -> Target:
    """Statements for each job. Rounded: claims and heartbeats, which many jobs share, add a fraction."""
    count = costs.case_median(results, case, "statements")
    return Target.at_most(f"{figure}: statements, rounded", wanted, count and round(count), format_count)


def check_large_tables(results: Results) -> Iterator[Target]:
    """Check the rates on large tables against the rate on an empty table."""
    rates = large_tables.median_rate_by_case(results)
    for case, wanted in MIN_LARGE_TABLE_RATIOS.items():
        if case in rates:
            share = ratio(rates[case], rates.get(large_tables.EMPTY))
            yield Target.at_least(
                f"drain with {LARGE_TABLE_LABELS[case]}, of the empty table", wanted, share, format_ratio
            )


def check_sqlite(results: Results) -> Iterator[Target]:
    """Check the drain rate, and that there were no lock errors."""
    rates = drain.medians([result for result in results if result["case"] == "drain"])
    yield Target.at_least(
        "drain on SQLite, 1 process, jobs/s",
        MIN_SQLITE_RATE,
        rates.get((sqlite.CONTESTANT.name, 1)),
        format_rate,
    )
    for result in results:
        if result["case"] == "together":
            failures = result["locked"] + result["failed clients"] + result["missing"]
            yield Target.at_most("SQLite, four workers and clients: failures", 0, failures, format_count)


def check_memory(results: Results) -> Iterator[Target]:
    """Check the peak memory and its growth."""
    for result in results:
        yield Target.at_most("peak memory of a worker", MAX_MEMORY_MB, result["peak"], format_megabytes)
        yield Target.at_most(
            f"growth over {result['jobs']:,} jobs", MAX_MEMORY_GROWTH, result["growth"], format_percent
        )


def render_section(found: Sequence[Target]) -> str:
    """Render the results as a Markdown table."""
    words = {True: "yes", False: "**no**", None: "not measured"}
    rows = [(target.figure, target.wanted, target.measured, words[target.reached]) for target in found]
    return markdown_table(("figure", "wanted", "measured", "ok"), rows)


def format_milliseconds(value: float | None) -> str:
    """Format milliseconds."""
    return format_number(value, " ms")


def format_megabytes(value: float | None) -> str:
    """Format megabytes."""
    return format_number(value, " MB")


def format_percent(value: float | None) -> str:
    """Format a share."""
    return "–" if value is None else f"{value:.1%}"


def format_count(value: float | None) -> str:
    """Format a count."""
    return format_number(value, digits=0)


LARGE_TABLE_LABELS = {
    large_tables.BACKLOG: "the largest backlog and history",
    large_tables.FUTURE: "jobs due later at higher priorities",
    large_tables.QUEUES: f"{large_tables.QUEUE_COUNT} queues",
    large_tables.SNAPSHOT_HELD: "an old snapshot held open",
}
CHECKS_BY_MEASURE = {
    "arrivals": check_low_rate_cost,
    "startup": check_startup,
    "enqueue": check_enqueue,
    "pickup": check_pickup,
    "request": check_request,
    "work": check_work,
    "features": check_features,
    "runners": check_runners,
    "forks": check_forks,
    "steps": check_steps,
    "loops": check_loops,
    "sequences": check_sequences,
    "arrival": check_steady_latency,
    "flat": check_large_tables,
    "sqlite": check_sqlite,
    "memory": check_memory,
}
