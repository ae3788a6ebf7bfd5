"""`--drain`: how fast workers finish jobs that were enqueued beforehand.

The jobs are in the table before the workers start. The first job of each process waits at a gate, which
opens when all processes have come: from that instant it is timed, until the last handler has run *and* the
contestant's own table says that no job is unfinished. The table is asked every 5 ms, and only once the last
handler has run. Brokers keep no record of what is done, so that for them the last handler's stamp is the
end.

Over the same span it takes the CPU time of the workers with their children, and of all processes of
the database server if that runs on this machine. A broker's is not taken.

A run lasts about a second, and the machine's speed changes from one second to the next. So django_backwave
and pgqueuer, which are close, run next to each other for many more rounds than the others.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from typing import Any

from benchmarks import costs, cpu
from benchmarks.contestants import BACKWAVE, Contestant
from benchmarks.environment import briefly, say
from benchmarks.figures import median, number, rate, ratio, table, times
from benchmarks.measures.arrival import RIVAL
from benchmarks.processes import Workers
from benchmarks.site import LOOK, Place, Site, wait_at_gate, wait_for
from benchmarks.stamps import Stamps

#: Seconds for the jobs of one run, before it is given up.
PATIENCE = 300.0
#: Seconds for the record of the last jobs, after the last handler has run.
SETTLE = 30.0
LIMIT = "raw-psycopg"
#: In the environment of a worker that is meant to log each job.
DEFAULT_LOG = "BENCH_DEFAULT_LOG"


@dataclass(frozen=True, slots=True)
class Drain:
    """One run: jobs per second, and what must be known to believe it."""

    contestant: str
    processes: int
    jobs: int
    seconds: float
    rate: float
    settled_after: float | None  # seconds from the last handler to the last record
    runs: int  # of handlers; more than jobs if some ran twice
    memory: list[float]  # peak MB of each worker with its children
    client: float  # µs of the workers' CPU time for each job
    server: float | None  # the same of the database server
    statements: float | None  # for each job, if they were counted


def measure(
    site: Site, contestants: Sequence[Contestant], *, jobs: int, rounds: int, paired: int
) -> list[dict[str, Any]]:
    """Drain with one and with two workers, each contestant in turn. ``paired``: the close two's rounds."""
    results = []
    for turn, lineup in enumerate(costs.lineups(contestants, (BACKWAVE, RIVAL), rounds, paired)):
        for processes in (1, 2):
            for contestant in lineup:
                result = attempt(site, contestant, processes, jobs)
                results.append({**result, "round": turn})
                told = result.get("error", f"{result.get('rate', 0):,.0f} jobs/s")
                say(f"  round {turn + 1}: {contestant.name}, {processes} process(es): {told}")
    return results


def attempt(site: Site, contestant: Contestant, processes: int, jobs: int) -> dict[str, Any]:
    """Do one run; one that fails is a result as well, and stops none of the others."""
    try:
        return asdict(run(site, contestant, processes, min(jobs, contestant.jobs or jobs)))
    except Exception as error:
        site.note(f"{contestant.name} with {processes} process(es) failed: {briefly(error)}")
        return {
            "contestant": contestant.name,
            "processes": processes,
            "error": f"failed: {type(error).__name__}",
        }


def run(site: Site, contestant: Contestant, processes: int, jobs: int, *, counted: bool = False) -> Drain:
    """Do one run. ``counted``: through a proxy that counts the statements, and spoils the times."""
    with site.place(contestant) as place, place.proxied() if counted else nullcontext():
        stamps = place.stamps(jobs)
        place.client("fill", jobs)
        place.settle_down()
        # Connect before the clock starts: a new connection takes a fiftieth of a fast run.
        with (
            place.any_cursor() if contestant.unfinished else nullcontext() as cursor,
            place.workers(processes) as running,
        ):
            gather(site, place, stamps, running, processes)
            before = spent(place, running)
            begin = stamps.open()
            if not wait_for(stamps.all_ran, PATIENCE, running):
                raise TimeoutError(f"{stamps.done()} of {jobs} jobs ran in {PATIENCE} s.\n{running.tail()}")
            last = stamps.last()
            end = settled(place, cursor) if contestant.unfinished else last
            if DEFAULT_LOG in place.environment:
                end = logged(place, running, jobs)
            client, server, statements = (
                None if then is None else (now - then) / jobs
                for then, now in zip(before, spent(place, running), strict=True)
            )
            note_chatter(site, place, jobs)
            return Drain(
                contestant=contestant.name,
                processes=processes,
                jobs=jobs,
                seconds=(end - begin) / 1e9,
                rate=jobs / (end - begin) * 1e9,
                settled_after=(end - last) / 1e9 if contestant.unfinished else None,
                runs=stamps.done(),
                memory=[peak for peak, _ in running.memory()],
                client=client,
                server=server,
                statements=statements,
            )


def spent(place: Place, running: Workers) -> tuple[float, float | None, int | None]:
    """Return the µs of the workers and of the server, and the statements, so far; None where unknown."""
    return (
        running.seconds() * 1e6,
        cpu.seconds(place.server) * 1e6 if place.server else None,
        place.proxy.statements() if place.proxy else None,
    )


def open_gate(site: Site, place: Place, stamps: Stamps, running: Workers, processes: int) -> int:
    """Wait for all processes and open the gate; return the instant in nanoseconds."""
    gather(site, place, stamps, running, processes)
    return stamps.open()


def gather(site: Site, place: Place, stamps: Stamps, running: Workers, processes: int) -> None:
    """Wait until all processes stand at the gate."""
    wanted = processes * (place.concurrency if place.contestant.forks else 1)
    came = wait_at_gate(place, stamps, running, wanted)
    if not came:
        raise TimeoutError(f"No worker took a job.\n{running.tail()}")
    if came < wanted:
        site.note(f"{place.contestant.name}: {came} of {wanted} processes had a job when the gate opened")


def note_chatter(site: Site, place: Place, jobs: int) -> None:
    """Note it if the workers tell of each job in their log: that costs them what the others do not pay."""
    if DEFAULT_LOG not in place.environment and place.log().count("\n") >= jobs:
        site.note(f"{place.contestant.name} logs each job, which slows it down")


def settled(place: Place, cursor: Any) -> int:
    """Wait until the contestant's table has recorded all jobs; return the instant in nanoseconds."""
    deadline = time.monotonic() + SETTLE
    while time.monotonic() < deadline:
        cursor.execute(place.contestant.unfinished)
        [(unfinished,)] = cursor.fetchall()
        if not unfinished:
            return time.monotonic_ns()
        time.sleep(LOOK)
    raise TimeoutError(f"Jobs whose handlers have run were not recorded as done within {SETTLE} s.")


def logged(place: Place, running: Workers, jobs: int) -> int:
    """Wait until the log, which may lag, has told of all jobs; return the instant in nanoseconds."""
    if not wait_for(lambda: place.log().count("action=attempt_ended") >= jobs, SETTLE, running):
        raise TimeoutError(f"The log did not tell of each job within {SETTLE} s.")
    return time.monotonic_ns()


def medians(results: Sequence[dict[str, Any]], key: str = "rate") -> dict[tuple[str, int], float]:
    """Return the median of a number for each contestant and count of processes."""
    groups: dict[tuple[str, int], list[float]] = {}
    for result in results:
        if key in result:
            groups.setdefault((result["contestant"], result["processes"]), []).append(result[key])
    return {group: median(values) for group, values in groups.items()}


def beside_rival(results: Sequence[dict[str, Any]], processes: int) -> list[float | None]:
    """Return our rate as a multiple of pgqueuer's, for each round."""
    runs = [
        {**result, "case": result["contestant"]} for result in results if result["processes"] == processes
    ]
    return costs.ratios(runs, BACKWAVE.name, RIVAL.name, costs.speed)


def section(results: Sequence[dict[str, Any]]) -> str:
    """Return the table: rates, what two processes bring, the share of the limit, memory, jobs, and costs."""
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
                rate(one),
                rate(two),
                f"{rate(min(spread))} … {rate(max(spread))}" if spread else "–",
                times(ratio(two, found.get((LIMIT, 2)))),
                number(median(peak for result in mine for peak in result["memory"]), digits=0),
                rate(max((result["jobs"] for result in mine), default=None)),
                number(client.get((name, 1)), digits=0),
                number(server.get((name, 1)), digits=0),
            )
        )
    head = (
        *("contestant", "1 process", "2 processes", "lowest … highest", "of raw-psycopg", "MB per worker"),
        "jobs",  # the slow ones have fewer than the sizes say
        *("worker, µs per job", "server, µs per job"),  # with one process
    )
    shares = [beside_rival(results, processes) for processes in (1, 2)]
    return table(head, rows) + costs.rate_beside(RIVAL.name, dict(zip(head[1:3], shares, strict=True)))
