"""`--sequences`: empty jobs that must run in order, beside procrastinate's jobs with a `lock`.

Each case is a drain with one worker, timed as `--drain` says. Both contestants run a case one after the
other, and a ratio is the median of the rounds' ratios. The jobs of a sequence are enqueued one after another.

With one sequence both workers run one job at a time. With more slots procrastinate would look for the next
job of a lock only at its next poll, after five seconds.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from benchmarks import costs
from benchmarks.contestants import BY_NAME
from benchmarks.figures import format_number, format_rate, format_ratio_with_interval, markdown_table
from benchmarks.harness import Harness
from benchmarks.measures import job_overhead

SHORT_SEQUENCE, LONG_SEQUENCE, MANY_SEQUENCES = (
    "one sequence",
    "one sequence, ten times as long",
    "as many jobs in sequences of ten",
)
RIVAL = BY_NAME["procrastinate"]


def rival_case_name(case: str) -> str:
    """Return the name of procrastinate's run of a case."""
    return f"{case}, {RIVAL.name}"


def measure(harness: Harness, *, jobs: int, rounds: int) -> list[dict[str, Any]]:
    """Drain each case with both contestants. ``jobs``: the length of the short sequence."""
    cases = []
    for name, count, length in (
        (SHORT_SEQUENCE, jobs, jobs),
        (LONG_SEQUENCE, 10 * jobs, 10 * jobs),
        (MANY_SEQUENCES, 10 * jobs, 10),
    ):
        environment = {"BENCH_SEQUENCE_LENGTH": str(length)}
        case_harness = replace(harness, concurrency=1) if length == count else harness
        cases.append(
            (
                case_harness,
                job_overhead.Case(name, job_overhead.backwave_contestant("ordered", **environment), count),
            )
        )
        cases.append(
            (
                case_harness,
                job_overhead.Case(rival_case_name(name), replace(RIVAL, environment=environment), count),
            )
        )
    results = []
    for turn in range(rounds):
        for case_harness, case in cases:
            results.append(job_overhead.time_case(case_harness, case, turn))
    return results


def render_section(results: Sequence[costs.Result]) -> str:
    """Render the results as a Markdown table."""
    rows = [
        (
            case,
            format_rate(costs.case_median(results, case, "jobs")),
            format_rate(costs.case_median(results, case, "rate")),
            *(format_number(costs.case_median(results, case, key), digits=0) for key in ("client", "server")),
            format_rate(costs.case_median(results, rival_case_name(case), "rate")),
            format_ratio_with_interval(
                costs.ratios_by_round(results, case, rival_case_name(case), costs.wall_clock_rate)
            ),
        )
        for case in (SHORT_SEQUENCE, LONG_SEQUENCE, MANY_SEQUENCES)
    ]
    head = ("one worker", "jobs", "jobs/s", *costs.COST_HEADERS[:2], f"{RIVAL.name}, jobs/s", "of its rate")
    return markdown_table(head, rows)
