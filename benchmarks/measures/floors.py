"""`--work`, `--features` and `--mariadb`: kinds of jobs, each beside its floor, with one worker.

Each is a drain, timed as `--drain` says. Over the same span the CPU time is taken of the worker and of
all processes of the database server. The cases take turns, and a ratio is the median of the rounds' ratios.
It is the floor's cost over the case's: 1 is as cheap as the floor, and more is better.
The plain job and the default log each run next to their floor, for many more rounds than the other cases.

The proxy that counts statements would be in the times. So each case runs once more for it, after the rounds.
The count has all that the worker sends on any connection, BEGIN and COMMIT too.

Each thread has done the work of its first job when the gate opens. So times and counts are short by ten
jobs' work: about a hundredth at the usual sizes, and much more with `--quick`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from benchmarks import costs
from benchmarks.contestants import WORKLOADS, Contestant, Service
from benchmarks.environment import briefly, say
from benchmarks.figures import rate, table, times_and_spread
from benchmarks.measures import drain
from benchmarks.site import Site

BARE, PLAIN = "bare loop", "plain job"
BARE_ATOMIC, ATOMIC = "bare loop in transactions", "atomic job"
EMPTY, LOGGED = "empty jobs", "empty jobs with the default log"
LIMITED, CHAIN = "empty jobs under a limit that never binds", "links of one chain"
ON_POSTGRES = "empty jobs on PostgreSQL"


@dataclass(frozen=True, slots=True)
class Case:
    """So many jobs of one kind, and the name of the case that it is compared with."""

    name: str
    contestant: Contestant
    jobs: int
    floor: str | None = None


def worker(job: str, service: Service = "postgres", **environment: str) -> Contestant:
    """Return django_backwave with jobs of one kind: see `benchmarks.apps.workloads`."""
    return replace(
        WORKLOADS, service=service, environment={**WORKLOADS.environment, "BENCH_JOB": job, **environment}
    )


def bare(job: str, service: Service = "postgres") -> Contestant:
    """Return the loop that does the work of these jobs, and leaves them in their table."""
    return replace(worker(job, service), worker=("-m", "benchmarks.apps.workloads"), unfinished=None)


def work(*, jobs: int) -> list[Case]:
    """Return the jobs with one read and one write."""
    return [
        Case(BARE, bare("plain"), jobs),
        Case(PLAIN, worker("plain"), jobs, BARE),
        Case(BARE_ATOMIC, bare("atomic"), jobs),
        Case(ATOMIC, worker("atomic"), jobs, BARE_ATOMIC),
    ]


def features(*, empty: int, limited: int, links: int) -> list[Case]:
    """Return empty jobs, and the same with one feature each."""
    return [
        Case(LOGGED, worker("empty", **{drain.DEFAULT_LOG: "1"}), empty, EMPTY),
        Case(EMPTY, worker("empty"), empty),
        Case(LIMITED, worker("limited"), limited, EMPTY),
        Case(CHAIN, worker("chain"), links),
    ]


def mariadb(*, empty: int, jobs: int) -> list[Case]:
    """Return the cases on MariaDB, and the one on PostgreSQL that they are compared with."""
    return [
        Case(ON_POSTGRES, worker("empty"), empty),
        Case(EMPTY, worker("empty", "mysql"), empty, ON_POSTGRES),
        Case(LIMITED, worker("limited", "mysql"), jobs, EMPTY),
        Case(BARE_ATOMIC, bare("atomic", "mysql"), jobs),
        Case(ATOMIC, worker("atomic", "mysql"), jobs, BARE_ATOMIC),
    ]


def measure(site: Site, cases: Sequence[Case], *, rounds: int, paired: int = 0) -> list[dict[str, Any]]:
    """Time the cases in turn, then count their statements. ``paired``: the rounds of the first two cases."""
    results = []
    for turn, lineup in enumerate(costs.lineups(cases, cases[:2] if paired else (), rounds, paired)):
        for case in lineup:
            found = attempt(site, case, counted=False)
            results.append({"case": case.name, "floor": case.floor, "round": turn, **found})
            say(f"  round {turn + 1}: {case.name}: {rate(found.get('rate'))} jobs/s")
    for case in cases:
        count = attempt(site, case, counted=True).get("statements")
        results.append({"case": case.name, "floor": case.floor, "statements": count})
        say(f"  {case.name}: {costs.statements(count)} statements a job")
    return results


def attempt(site: Site, case: Case, *, counted: bool) -> dict[str, Any]:
    """Do one run; one that fails is noted, and stops none of the others."""
    try:
        return asdict(drain.run(site, case.contestant, 1, case.jobs, counted=counted))
    except Exception as error:
        site.note(f"{case.name} failed: {briefly(error)}")
        return {"error": f"failed: {type(error).__name__}"}


def share(results: Sequence[costs.Result], case: str) -> float | None:
    """Return the CPU time of a case's floor, over its own."""
    floor = next((result["floor"] for result in results if result["case"] == case), None)
    return costs.beside(results, floor, case) if floor else None


def section(results: Sequence[costs.Result]) -> str:
    """Return the table; nothing if the measure was left out."""
    rows = [
        (
            case,
            rate(costs.typical(results, case, "rate")),
            *costs.cells(results, case),
            floor or "–",
            times_and_spread(costs.ratios(results, floor, case) if floor else []),
            times_and_spread(costs.ratios(results, case, floor, costs.speed) if floor else []),
        )
        for case, floor in {result["case"]: result["floor"] for result in results}.items()
    ]
    head = ("one worker", "jobs/s", *costs.HEAD, "floor", "of its speed, by CPU time", "by the clock")
    return table(head, rows) if rows else ""
