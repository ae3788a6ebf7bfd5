"""`--flat`: whether workers of django_backwave keep their speed whatever else is in the tables.

Two workers drain part of the due jobs. The rate covers the first `--flat-jobs` jobs after the start gate
opens, with progress polled every 5 ms. The baseline is the same number of jobs in otherwise empty tables,
measured alternately with each other case.

- backlog: more and more jobs that are due and that have finished, up to the sizes asked for; each finished
  job has its attempt. The tables are vacuumed and analysed before each run, as autovacuum would have done
  long since.
- future: jobs due tomorrow, at ten higher priorities.
- queues: the jobs that are due lie in 500 queues; the workers are given no `--queue`.
- snapshot: a minute of load, once with a transaction held open elsewhere since before the first job, once
  without.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from benchmarks.contestants import BACKWAVE
from benchmarks.environment import print_progress, summarize_error
from benchmarks.figures import format_rate, format_ratio, markdown_table, median, ratio
from benchmarks.harness import Harness, Sandbox, wait_for
from benchmarks.measures.drain import DRAIN_TIMEOUT, open_gate
from benchmarks.seeding import JobSeeder

PROCESSES = 2
#: Seed more jobs than are measured, so that the queue doesn't run empty during the measurement.
SURPLUS_FACTOR = 1.2
EMPTY, BACKLOG, FUTURE, QUEUES = "empty", "backlog", "future", "queues"
SNAPSHOT_HELD, NO_SNAPSHOT = "snapshot held", "no snapshot held"
SIZE_FRACTIONS = (0.01, 0.1, 1.0)
QUEUE_COUNT = 500
#: The sampling interval of `measure_over_time`.
SAMPLE_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class Sizes:
    """The job counts and durations of this measure."""

    jobs: int
    ready: int
    finished: int
    future: int
    seconds: float


def measure(harness: Harness, sizes: Sizes, *, rounds: int) -> list[dict[str, Any]]:
    """Measure all cases in turn with the empty table; a case that fails is noted and left out."""
    results: list[dict[str, Any]] = []
    cases = {BACKLOG: measure_backlog, FUTURE: measure_future_jobs, QUEUES: measure_many_queues}
    for case, measure_case in cases.items():
        try:
            for result in measure_case(harness, sizes, rounds):
                results += [result, measure_empty_table(harness, sizes)]
        except Exception as error:
            harness.add_note(f"The case {case!r} failed: {summarize_error(error)}")
    base = median(result["rate"] for result in results if result["case"] == EMPTY)
    for case in (NO_SNAPSHOT, SNAPSHOT_HELD):
        try:
            results.append(measure_over_time(harness, sizes, case, base or 0))
        except Exception as error:
            harness.add_note(f"The case {case!r} failed: {summarize_error(error)}")
    return results


def measure_empty_table(harness: Harness, sizes: Sizes) -> dict[str, Any]:
    """Measure the baseline, with no other rows in the tables."""
    with seeder_on_new_database(harness) as seeder:
        seeder.add_ready(int(sizes.jobs * SURPLUS_FACTOR))
        return measure_drain(harness, seeder, EMPTY, sizes.jobs)


def measure_backlog(harness: Harness, sizes: Sizes, rounds: int) -> Iterator[dict[str, Any]]:
    """Measure with growing numbers of due and finished jobs."""
    with seeder_on_new_database(harness) as seeder:
        for share in SIZE_FRACTIONS:
            seeder.add_finished(int(sizes.finished * share) - seeder.finished_count)
            for _ in range(rounds):
                missing = int(sizes.ready * share) - count_due_jobs(seeder.sandbox)
                seeder.add_ready(
                    max(missing, int(sizes.jobs * SURPLUS_FACTOR) - count_due_jobs(seeder.sandbox), 0)
                )
                yield measure_drain(harness, seeder, BACKLOG, sizes.jobs)


def measure_future_jobs(harness: Harness, sizes: Sizes, rounds: int) -> Iterator[dict[str, Any]]:
    """Measure with many higher-priority jobs that are due tomorrow."""
    with seeder_on_new_database(harness) as seeder:
        seeder.add_future(sizes.future)
        for _ in range(rounds):
            seeder.add_ready(int(sizes.jobs * SURPLUS_FACTOR))
            yield measure_drain(harness, seeder, FUTURE, sizes.jobs)


def measure_many_queues(harness: Harness, sizes: Sizes, rounds: int) -> Iterator[dict[str, Any]]:
    """Measure with the jobs spread over many queues."""
    for _ in range(rounds):
        with seeder_on_new_database(harness) as seeder:
            seeder.add_ready(int(sizes.jobs * SURPLUS_FACTOR), queue=f"'queue-' || n % {QUEUE_COUNT}")
            yield measure_drain(harness, seeder, QUEUES, sizes.jobs)


def measure_over_time(harness: Harness, sizes: Sizes, case: str, base: float) -> dict[str, Any]:
    """Run a sustained load. Return the overall rate, the final rate and the rate of each sample."""
    with seeder_on_new_database(harness) as seeder:
        seeder.add_ready(int(max(base * sizes.seconds, sizes.jobs) * SURPLUS_FACTOR))
        seeder.sandbox.vacuum_and_analyze()
        timestamps = seeder.sandbox.create_timestamps(seeder.ready_count)
        held = hold_snapshot(seeder.sandbox) if case == SNAPSHOT_HELD else nullcontext()
        with held, seeder.sandbox.run_workers(PROCESSES) as running:
            begin = open_gate(harness, seeder.sandbox, timestamps, running, PROCESSES)
            points = [(0.0, 0)]
            while points[-1][0] < sizes.seconds and points[-1][1] < seeder.ready_count:
                time.sleep(SAMPLE_SECONDS)
                points.append(((time.monotonic_ns() - begin) / 1e9, timestamps.run_count()))
                running.raise_if_dead()
    result = summarize_samples(case, points)
    overall = format_rate(result["rate"])
    print_progress(f"  {case}: {overall} jobs/s, {format_rate(result['rate_at_end'])} in the last sixth")
    return result


def summarize_samples(case: str, points: Sequence[tuple[float, int]]) -> dict[str, Any]:
    """Return the result of a sustained load, from its samples of (seconds, jobs run so far)."""
    rates = [
        ((later[0] + earlier[0]) / 2, (later[1] - earlier[1]) / (later[0] - earlier[0]))
        for earlier, later in pairwise(points)
    ]
    seconds, jobs = points[-1]
    last_sixth = [value for instant, value in rates if instant > seconds * 5 / 6]
    return {
        "case": case,
        "rate": jobs / seconds,
        # In a short run, the last sample is longer than the last sixth, and its middle lies before it.
        "rate_at_end": median(last_sixth) if last_sixth else rates[-1][1],
        "seconds": seconds,
        "over_time": rates,
    }


def measure_drain(harness: Harness, seeder: JobSeeder, case: str, jobs: int) -> dict[str, Any]:
    """Drain `jobs` due jobs, and return the rate and the table's row counts."""
    sandbox = seeder.sandbox
    sandbox.vacuum_and_analyze()
    ready = count_due_jobs(sandbox)
    timestamps = sandbox.create_timestamps(seeder.ready_count)
    with sandbox.run_workers(PROCESSES) as running:
        begin = open_gate(harness, sandbox, timestamps, running, PROCESSES)
        if not wait_for(lambda: timestamps.run_count() >= jobs, DRAIN_TIMEOUT, running):
            raise TimeoutError(
                f"{timestamps.run_count()} of {jobs} jobs ran in {DRAIN_TIMEOUT} s.\n{running.log_tail()}"
            )
        result = {
            "case": case,
            "rate": jobs / (time.monotonic_ns() - begin) * 1e9,
            "ready": ready,
            "finished": seeder.finished_count,
            "future": seeder.future_count,
        }
    print_progress(
        f"  {case}, {ready:,} due, {seeder.finished_count:,} finished: {format_rate(result['rate'])} jobs/s"
    )
    return result


@contextmanager
def seeder_on_new_database(harness: Harness) -> Iterator[JobSeeder]:
    """Create a sandbox with template rows, and yield its seeder."""
    with harness.sandbox(BACKWAVE) as sandbox:
        seeder = JobSeeder(sandbox)
        seeder.create_templates()
        yield seeder


@contextmanager
def hold_snapshot(sandbox: Sandbox) -> Iterator[None]:
    """Hold a transaction open that still sees the tables as they are now."""
    with sandbox.connection() as connection, connection.transaction():
        connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        connection.execute("SELECT 1 FROM pg_class LIMIT 1")
        yield


def count_due_jobs(sandbox: Sandbox) -> int:
    """Return how many jobs are due."""
    with sandbox.connection() as connection:
        query = "SELECT count(*) FROM django_backwave_job WHERE state = 1 AND due_at <= clock_timestamp()"
        return connection.execute(query).fetchone()[0]


def median_rate_by_case(results: Sequence[dict[str, Any]]) -> dict[str, float | None]:
    """Return each case's median rate. For the backlog case, only the largest size counts."""
    largest = max((result["finished"] for result in results if result["case"] == BACKLOG), default=0)
    rates: dict[str, list[float]] = {}
    for result in results:
        if result["case"] != BACKLOG or result["finished"] == largest:
            rates.setdefault(result["case"], []).append(result["rate"])
    return {case: median(values) for case, values in rates.items()}


def rates_by_table_size(results: Sequence[dict[str, Any]]) -> list[tuple[int, int, float | None]]:
    """Return (due, finished, median rate) for each size of the backlog, the empty table first."""
    sizes: dict[int, list[dict[str, Any]]] = {}
    for result in results:
        if result["case"] in (EMPTY, BACKLOG):
            sizes.setdefault(result["finished"], []).append(result)
    return [
        (max(result["ready"] for result in mine), finished, median(result["rate"] for result in mine))
        for finished, mine in sorted(sizes.items())
    ]


def render_section(results: Sequence[dict[str, Any]]) -> str:
    """Render the results as a Markdown table."""
    found = median_rate_by_case(results)
    base = found.get(EMPTY)
    rows = [
        (f"{ready:,} due, {finished:,} finished", format_rate(value), format_ratio(ratio(value, base)))
        for ready, finished, value in rates_by_table_size(results)
    ]
    for result in {result["case"]: result for result in results}.values():
        case = result["case"]
        if case == FUTURE:
            rows.append(
                (
                    f"{result['future']:,} due tomorrow",
                    format_rate(found[case]),
                    format_ratio(ratio(found[case], base)),
                )
            )
        elif case == QUEUES:
            rows.append(
                (f"{QUEUE_COUNT} queues", format_rate(found[case]), format_ratio(ratio(found[case], base)))
            )
        elif case in (SNAPSHOT_HELD, NO_SNAPSHOT):
            description = f"{case} over {result['seconds']:.0f} s"
            end = result["rate_at_end"]
            rows.append((description, format_rate(result["rate"]), format_ratio(ratio(result["rate"], base))))
            rows.append((f"{description}, last sixth", format_rate(end), format_ratio(ratio(end, base))))
    return markdown_table(("two workers", "jobs/s", "of the empty table"), rows)
