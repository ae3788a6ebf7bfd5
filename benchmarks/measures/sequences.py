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
from benchmarks.environment import say
from benchmarks.figures import number, rate, table, times_and_spread
from benchmarks.measures import floors
from benchmarks.site import Site

SHORT, LONG, MANY = "one sequence", "one sequence, ten times as long", "as many jobs in sequences of ten"
RIVAL = BY_NAME["procrastinate"]


def of_rival(case: str) -> str:
    """Return the name of procrastinate's run of a case."""
    return f"{case}, {RIVAL.name}"


def measure(site: Site, *, jobs: int, rounds: int) -> list[dict[str, Any]]:
    """Drain each case with both contestants. ``jobs``: the length of the short sequence."""
    cases = []
    for name, count, length in ((SHORT, jobs, jobs), (LONG, 10 * jobs, 10 * jobs), (MANY, 10 * jobs, 10)):
        environment = {"BENCH_SEQUENCE_LENGTH": str(length)}
        place = replace(site, concurrency=1) if length == count else site
        cases.append((place, floors.Case(name, floors.worker("ordered", **environment), count)))
        cases.append((place, floors.Case(of_rival(name), replace(RIVAL, environment=environment), count)))
    results = []
    for turn in range(rounds):
        for place, case in cases:
            found = floors.attempt(place, case, counted=False)
            results.append({"case": case.name, "round": turn, **found})
            say(f"  round {turn + 1}: {case.name}: {rate(found.get('rate'))} jobs/s")
    return results


def section(results: Sequence[costs.Result]) -> str:
    """Return the table."""
    rows = [
        (
            case,
            rate(costs.typical(results, case, "jobs")),
            rate(costs.typical(results, case, "rate")),
            *(number(costs.typical(results, case, key), digits=0) for key in ("client", "server")),
            rate(costs.typical(results, of_rival(case), "rate")),
            times_and_spread(costs.ratios(results, case, of_rival(case), costs.speed)),
        )
        for case in (SHORT, LONG, MANY)
    ]
    head = ("one worker", "jobs", "jobs/s", *costs.HEAD[:2], f"{RIVAL.name}, jobs/s", "of its rate")
    return table(head, rows)
