"""`--work`, `--features` and `--mariadb`: the cost of each kind of job, compared with a baseline.

Each case is a drain with one worker, timed as in `--drain`. CPU time covers the worker and all processes of
the database server. The cases alternate, and a ratio is the median of the rounds' ratios. It divides the cost
of the baseline (the report's "floor") by the case's: 1 means no overhead, and higher is better. The plain job
and the default log each run back to back with their baseline, for many more rounds.

The proxy that counts statements would distort the timings, so each case has an extra run for counting. The
count includes everything that the worker sends on any connection, including BEGIN and COMMIT.

Each thread has done the work of its first job when the gate opens. So times and counts are short by ten
jobs' work: about a hundredth at the usual sizes, and much more with `--quick`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from benchmarks import costs
from benchmarks.contestants import BACKWAVE_WORKLOADS, Contestant, Service
from benchmarks.environment import print_progress, summarize_error
from benchmarks.figures import format_rate, format_ratio_with_interval, markdown_table
from benchmarks.harness import Harness
from benchmarks.measures import drain

BARE_LOOP, PLAIN = "bare loop", "plain job"
BARE_ATOMIC_LOOP, ATOMIC = "bare loop in transactions", "atomic job"
EMPTY, LOGGED = "empty jobs", "empty jobs with the default log"
ROOT_LOGGED = "empty jobs with a root log handler at INFO"
LIMITED, CHAIN = "empty jobs under a limit that never binds", "links of one chain"
ON_POSTGRES = "empty jobs on PostgreSQL"


@dataclass(frozen=True, slots=True)
class Case:
    """A number of jobs of one kind, and the name of the baseline case."""

    name: str
    contestant: Contestant
    jobs: int
    baseline: str | None = None


def backwave_contestant(job: str, service: Service = "postgres", **environment: str) -> Contestant:
    """Return django_backwave with jobs of one kind: see `benchmarks.apps.workloads`."""
    return replace(
        BACKWAVE_WORKLOADS,
        service=service,
        environment={**BACKWAVE_WORKLOADS.environment, "BENCH_JOB": job, **environment},
    )


def baseline_contestant(job: str, service: Service = "postgres") -> Contestant:
    """Return a contestant that does the jobs' work in a plain loop, without the queue."""
    return replace(
        backwave_contestant(job, service), worker=("-m", "benchmarks.apps.workloads"), unfinished_sql=None
    )


def work_cases(*, jobs: int) -> list[Case]:
    """Return the jobs with one read and one write."""
    return [
        Case(BARE_LOOP, baseline_contestant("plain"), jobs),
        Case(PLAIN, backwave_contestant("plain"), jobs, BARE_LOOP),
        Case(BARE_ATOMIC_LOOP, baseline_contestant("atomic"), jobs),
        Case(ATOMIC, backwave_contestant("atomic"), jobs, BARE_ATOMIC_LOOP),
    ]


def feature_cases(*, empty: int, limited: int, links: int) -> list[Case]:
    """Return empty jobs, and the same with one feature each."""
    return [
        Case(LOGGED, backwave_contestant("empty", **{drain.DEFAULT_LOG_ENV: "1"}), empty, EMPTY),
        Case(EMPTY, backwave_contestant("empty"), empty),
        Case(ROOT_LOGGED, backwave_contestant("empty", **{drain.DEFAULT_LOG_ENV: "root"}), empty, EMPTY),
        Case(LIMITED, backwave_contestant("limited"), limited, EMPTY),
        Case(CHAIN, backwave_contestant("chain"), links),
    ]


def mariadb_cases(*, empty: int, jobs: int) -> list[Case]:
    """Return the cases on MariaDB, and the one on PostgreSQL that they are compared with."""
    return [
        Case(ON_POSTGRES, backwave_contestant("empty"), empty),
        Case(EMPTY, backwave_contestant("empty", "mysql"), empty, ON_POSTGRES),
        Case(LIMITED, backwave_contestant("limited", "mysql"), jobs, EMPTY),
        Case(BARE_ATOMIC_LOOP, baseline_contestant("atomic", "mysql"), jobs),
        Case(ATOMIC, backwave_contestant("atomic", "mysql"), jobs, BARE_ATOMIC_LOOP),
    ]


def measure(harness: Harness, cases: Sequence[Case], *, rounds: int, paired: int = 0) -> list[dict[str, Any]]:
    """Time the cases in turn, then count their statements. ``paired``: the rounds of the first two cases."""
    results = []
    for turn, lineup in enumerate(costs.plan_rounds(cases, cases[:2] if paired else (), rounds, paired)):
        for case in lineup:
            results.append({**time_case(harness, case, turn), "floor": case.baseline})
    for case in cases:
        count = try_run(harness, case, counted=True).get("statements")
        results.append({"case": case.name, "floor": case.baseline, "statements": count})
        print_progress(f"  {case.name}: {costs.format_statements(count)} statements a job")
    return results


def time_case(harness: Harness, case: Case, turn: int) -> dict[str, Any]:
    """Time a case in one round, and print its rate."""
    found = try_run(harness, case, counted=False)
    print_progress(f"  round {turn + 1}: {case.name}: {format_rate(found.get('rate'))} jobs/s")
    return {"case": case.name, "round": turn, **found}


def try_run(harness: Harness, case: Case, *, counted: bool) -> dict[str, Any]:
    """Run once. A failure is noted, and the other runs continue."""
    try:
        return asdict(drain.run_once(harness, case.contestant, 1, case.jobs, counted=counted))
    except Exception as error:
        harness.add_note(f"{case.name} failed: {summarize_error(error)}")
        return {"error": f"failed: {type(error).__name__}"}


def render_section(results: Sequence[costs.Result]) -> str:
    """Return the table; nothing if the measure was left out."""
    rows = [
        (
            case,
            format_rate(costs.case_median(results, case, "rate")),
            *costs.cost_cells(results, case),
            floor or "–",
            format_ratio_with_interval(costs.ratios_by_round(results, floor, case) if floor else []),
            format_ratio_with_interval(
                costs.ratios_by_round(results, case, floor, costs.wall_clock_rate) if floor else []
            ),
        )
        for case, floor in {result["case"]: result["floor"] for result in results}.items()
    ]
    head = ("one worker", "jobs/s", *costs.COST_HEADERS, "floor", "of its speed, by CPU time", "by the clock")
    return markdown_table(head, rows) if rows else ""
