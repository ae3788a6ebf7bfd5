"""`--pickup`: how long a job waits for an idle worker.

One client, a job at a time with random pauses around them. The wait is from the instant at which the
enqueue call returned to the client, after its commit, to the handler's first line; below nothing it counts
as nothing. The worker of django_backwave is given no `--queue`; it is measured on an empty table, with a
queue name that nobody used before for each job, and without notifications, where the pauses are longer than
a poll.

A neighbour that takes the processor of this machine away for some milliseconds is in the slowest waits of
whoever is measured just then. So the workers of all contestants idle beside each other, and each gets a few
jobs in turn: a burst of a minute meets all of them. Who looks for jobs many times a second, or has a broker,
would be in the numbers of the others, and is measured after them in the same way, over fewer jobs.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any

from benchmarks.contestants import BACKWAVE, Contestant
from benchmarks.environment import briefly, say
from benchmarks.figures import number, percentile, table
from benchmarks.processes import Workers
from benchmarks.site import START, Place, Site, wait_for
from benchmarks.stamps import Stamps

EMPTY, FRESH, POLLED = "empty table", "queues never used before", "without notifications"
#: Jobs that one contestant gets in its turn, and those before them that are not counted.
TURN, WARM_UP = 25, 2
#: The share of the jobs that suffices for those whose workers are not at rest.
FEWER = 0.125
#: Seconds that the last jobs of a turn may take.
LATE = 10.0
#: Seconds between two polls of django_backwave, by default.
POLL = 1.0


@dataclass(frozen=True, slots=True)
class Case:
    """One way to measure: with pauses of `least` to `most` seconds around the jobs."""

    name: str
    least: float = 0.05
    most: float = 0.25
    environment: dict[str, str] = field(default_factory=dict)


CASES = (
    Case(EMPTY),
    Case(FRESH, environment={"BENCH_FRESH_QUEUES": "1"}),
    Case(POLLED, least=1.2 * POLL, most=2.2 * POLL, environment={"BENCH_BACKWAVE_NOTIFY": "0"}),
)


class Idler:
    """One contestant in one case: its worker, which idles but for its turns, and how long its jobs waited."""

    def __init__(self, contestant: Contestant, case: Case, jobs: int) -> None:
        self.contestant, self.case = contestant, case
        self.waits: list[float] = []
        self.error: Exception | None = None
        share = FEWER if self.restless else 1.0
        self._jobs = max(1, round(jobs * share / TURN)) * (WARM_UP + TURN)
        self._next = 1
        # From ``start`` on:
        self._place: Place
        self._stamps: Stamps
        self._running: Workers

    @property
    def restless(self) -> bool:
        """Whether its worker costs others their peace while it waits."""
        contestant = self.contestant
        return contestant.polls or contestant.service != "postgres" or self.case.name == POLLED

    @property
    def due(self) -> bool:
        """Whether there are jobs left for it."""
        return self.error is None and self._next <= self._jobs

    def start(self, site: Site, stack: ExitStack) -> None:
        """Start its worker, and wait until that has run a first job; the stack ends it."""
        self._place = stack.enter_context(site.place(self.contestant, **self.case.environment))
        self._stamps = self._place.stamps(1 + self._jobs)
        self._stamps.open()
        self._running = stack.enter_context(self._place.workers(1))
        self._place.client("each", 1)
        stamps = self._stamps
        if not wait_for(lambda: stamps.at(0) > 0, START, self._running):
            raise TimeoutError(f"The worker did not run a first job.\n{self._running.tail()}")

    def turn(self) -> None:
        """Give it some jobs; write down how many milliseconds each waited."""
        stamps, jobs = self._stamps, range(self._next, self._next + WARM_UP + TURN)
        self._next = jobs.stop
        instants = self._place.client("spaced", len(jobs), jobs.start, self.case.least, self.case.most)
        if not wait_for(lambda: all(map(stamps.at, jobs)), LATE, self._running):
            raise TimeoutError(f"{stamps.done()} of {jobs.stop} jobs ran.\n{self._running.tail()}")
        for position, (_, after) in list(zip(jobs, instants, strict=True))[WARM_UP:]:
            self.waits.append(max(0, stamps.at(position) - after) / 1e6)

    def result(self) -> dict[str, Any]:
        """Return what was measured; a failure is a result as well."""
        known = {"contestant": self.contestant.name, "case": self.case.name}
        if self.error is not None:
            return known | {"error": f"failed: {type(self.error).__name__}"}
        p50, p99 = percentile(self.waits, 0.5), percentile(self.waits, 0.99)
        return known | {"p50": p50, "p99": p99, "jobs": len(self.waits)}


def measure(site: Site, contestants: Sequence[Contestant], *, jobs: int) -> list[dict[str, Any]]:
    """Measure all contestants, and ours in all ways; those that rest first."""
    idlers = [
        Idler(contestant, case, jobs)
        for contestant in contestants
        for case in (CASES if contestant.app == BACKWAVE.app else CASES[:1])
    ]
    for restless in (False, True):
        together(site, [idler for idler in idlers if idler.restless is restless])
    return [idler.result() for idler in idlers]


def together(site: Site, idlers: Sequence[Idler]) -> None:
    """Start all of them, and give each its jobs, a few in turn."""
    with ExitStack() as stack:
        for idler in idlers:
            with noting_failure(site, idler):
                idler.start(site, stack)
        while any(idler.due for idler in idlers):
            for idler in idlers:
                if idler.due:
                    with noting_failure(site, idler):
                        idler.turn()
    for idler in idlers:
        result = idler.result()
        told = result.get("error") or f"p50 {result['p50']:.1f} ms, p99 {result['p99']:.1f} ms"
        say(f"  {idler.contestant.name}, {idler.case.name}: {told}")


@contextmanager
def noting_failure(site: Site, idler: Idler) -> Iterator[None]:
    """Let a contestant that fails stop none of the others."""
    try:
        yield
    except Exception as error:
        idler.error = error
        told = briefly(error)
        site.note(f"{idler.contestant.name}, pick-up, {idler.case.name}, failed: {told}")


def section(results: Sequence[Mapping[str, Any]]) -> str:
    """Return the table."""
    rows = [
        (
            result["contestant"] if result["case"] == EMPTY else f"{result['contestant']}, {result['case']}",
            number(result.get("p50"), digits=1),
            number(result.get("p99"), digits=1),
            str(result.get("jobs", result.get("error"))),
        )
        for result in results
    ]
    return table(("contestant", "p50, ms", "p99, ms", "jobs"), rows)
