"""What is wanted, and whether it was reached: a row for each figure that the results contain. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from benchmarks import calls, costs
from benchmarks.contestants import ALL
from benchmarks.figures import number, rate, ratio, table, times
from benchmarks.measures import (
    arrival,
    arrivals,
    celery,
    drain,
    enqueue,
    flat,
    floors,
    forks,
    pickup,
    runners,
    sequences,
    sqlite,
    startup,
    steps,
)

type Results = Sequence[Mapping[str, Any]]

OURS = ("django_backwave", "django_backwave-async")
#: Statements for each job at one job a second, by the number of workers.
ARRIVING = {1: 5, 3: 16}
IDLE_STATEMENTS, LIMITED_TRIPS = 74, 2
#: The 99th percentile of the waits beside a prune, as a multiple of the usual one.
PRUNING = 2.0
#: CPU time, as a multiple of that in the project without the app.
STARTUP = {startup.SETUP: 1.25, startup.CHECK: 1.35, startup.MIGRATE: 1.6, startup.TEST: 1.7}
FLAT = {flat.BACKLOG: 0.8, flat.FUTURE: 0.8, flat.QUEUES: 0.8, flat.HELD: 0.7}
ENQUEUE_BULK = 0.8
#: Milliseconds; or so many times the best of the others in a database, if that is more.
PICKUP = {"p50": 2.5, "p99": 5.0}
PICKUP_TIMES = 1.2
#: Milliseconds: half a poll.
POLLED = pickup.POLL * 1000 / 2
#: An enqueue in a request: its CPU time in ORM inserts, and its statements.
REQUEST = {calls.NEW_KEY: 2.0, calls.OLD_KEY: 4.0, calls.AFTER: 3.0}
REQUEST_STATEMENTS = {
    calls.PLAIN: 1,
    calls.TAGS: 1,
    calls.EXPIRES: 1,
    calls.NEW_KEY: 4,
    calls.OLD_KEY: 5,
    calls.AFTER: 6,
}
#: Of the speed of each one's floor, by CPU time.
ATOMIC, LOGGED = 0.5, 0.75
ATOMIC_STATEMENTS = 6
#: Milliseconds of CPU time that a job may take more in a runner than in a thread.
RUNNER = 3.0
#: The caller's CPU time for a `delay()` on backwave://, as a multiple of that on Redis.
DELAY = 1.5
#: The share of a core that an idle worker may take while jobs sleep.
IDLE = 0.01
#: The median wait of jobs that come steadily, as a multiple of pgqueuer's.
ARRIVAL = 1.2
#: A job's CPU time in the long sequence, as a multiple of that in the short one.
LONG_SEQUENCE = 1.2
SQLITE = 1500.0
MEMORY, GROWTH = 70.0, 0.02


@dataclass(frozen=True, slots=True)
class Target:
    """One figure: what is wanted of it, what was measured, and whether that is enough."""

    figure: str
    wanted: str
    measured: str
    reached: bool | None  # None: it could not be told

    @classmethod
    def at_least(cls, figure: str, wanted: float, value: float | None, write: Any) -> Target:
        """Make one that must not be less."""
        return cls(figure, f"≥ {write(wanted)}", write(value), None if value is None else value >= wanted)

    @classmethod
    def at_most(cls, figure: str, wanted: float, value: float | None, write: Any) -> Target:
        """Make one that must not be more."""
        return cls(figure, f"≤ {write(wanted)}", write(value), None if value is None else value <= wanted)


def targets(results: Mapping[str, Results]) -> list[Target]:
    """Return the figures of all measures that were taken, and of which something is wanted."""
    return [
        target for name, results in results.items() if name in FIGURES for target in FIGURES[name](results)
    ]


def of_arrivals(results: Results) -> Iterator[Target]:
    """Statements and CPU time at one job a second, the idle worker, a limited job and the prune."""
    for workers, wanted in ARRIVING.items():
        count = arrivals.statements(results, arrivals.case(OURS[0], 1, workers))
        figure = f"one job a second, {workers} at work: statements, rounded"
        yield Target.at_most(figure, wanted, count and round(count), whole)
    cost = arrivals.beside_rival(results, OURS[0], 1, 1)
    yield Target.at_most(f"one job a second: CPU time, beside {arrival.RIVAL.name}", 1.0, cost, times)
    count = arrivals.statements(results, f"{OURS[0]}, {arrivals.IDLE}")
    yield Target.at_most(
        "an idle worker: statements a minute", IDLE_STATEMENTS, count and round(count), whole
    )
    trips = costs.typical(results, arrivals.LIMITED, "trips")
    yield Target.at_most(f"{arrivals.LIMITED}: round trips to its start", LIMITED_TRIPS, trips, whole)
    yield Target.at_most("waits beside a prune: p99, of the usual", PRUNING, arrivals.held_up(results), times)


def of_startup(results: Results) -> Iterator[Target]:
    """Each command beside the same in the project without the app."""
    for command, wanted in STARTUP.items():
        yield Target.at_most(f"startup, {command}", wanted, startup.share(results, command), times)


def of_enqueue(results: Results) -> Iterator[Target]:
    """The enqueue in bulk beside pgqueuer's."""
    rates, way, other = enqueue.medians(results), enqueue.BULK, "pgqueuer"
    if (other, way) in rates and (OURS[0], way) in rates:
        share = ratio(rates[OURS[0], way], rates[other, way])
        yield Target.at_least(f"enqueue {way}, beside {other}", ENQUEUE_BULK, share, times)


def of_pickup(results: Results) -> Iterator[Target]:
    """Waits on an idle worker."""
    best = {key: best_of_databases(results, key) for key in PICKUP}
    for result in results:
        if result["contestant"] != OURS[0]:
            continue
        if result["case"] == pickup.POLLED:
            yield Target.at_most(
                "pick-up without notifications, p50", POLLED, result.get("p50"), milliseconds
            )
            continue
        for key, wanted in PICKUP.items():
            limit = max(wanted, PICKUP_TIMES * (best[key] or 0))
            yield Target.at_most(f"pick-up, {result['case']}, {key}", limit, result.get(key), milliseconds)


def best_of_databases(results: Results, key: str) -> float | None:
    """Return the shortest wait of the other queues in a database; the raw loops are none."""
    others = {
        contestant.name
        for contestant in ALL
        if contestant.service == "postgres" and not contestant.name.startswith(("django_backwave", "raw-"))
    }
    return min(
        (result[key] for result in results if result["contestant"] in others and key in result), default=None
    )


def of_request(results: Results) -> Iterator[Target]:
    """CPU time beside an insert by the ORM and beside Celery, and statements."""
    for case, wanted in REQUEST.items():
        cost = costs.beside(results, case, calls.ORM)
        yield Target.at_most(f"request, enqueue {case}: in ORM inserts", wanted, cost, times)
    cost = costs.beside(results, calls.PLAIN, calls.CELERY)
    yield Target.at_most(f"request, enqueue {calls.PLAIN}: beside {calls.CELERY}", 1.0, cost, times)
    cost = costs.beside(results, calls.DELAY, calls.CELERY, lambda result: result.get("client"))
    yield Target.at_most(f"request, {calls.DELAY}: the caller's time, beside Redis", DELAY, cost, times)
    yield of_statements(f"request, {calls.DELAY}", 1, results, calls.DELAY)
    for case, wanted in REQUEST_STATEMENTS.items():
        yield of_statements(f"request, enqueue {case}", wanted, results, case)


def of_work(results: Results) -> Iterator[Target]:
    """The atomic job beside the bare loop."""
    share = floors.share(results, floors.ATOMIC)
    yield Target.at_least("work, atomic job: of the bare loop's speed", ATOMIC, share, times)
    yield of_statements("work, atomic job", ATOMIC_STATEMENTS, results, floors.ATOMIC)


def of_features(results: Results) -> Iterator[Target]:
    """The log beside the plain drain."""
    share = floors.share(results, floors.LOGGED)
    yield Target.at_least(f"features, {floors.LOGGED}: of the plain drain", LOGGED, share, times)


def of_runners(results: Results) -> Iterator[Target]:
    """A job in a runner beside one in a thread."""
    figure = "runners, CPU time for a job: more than in a thread"
    yield Target.at_most(figure, RUNNER, runners.more(results), milliseconds)


def of_forks(results: Results) -> Iterator[Target]:
    """A task with a process of its own, and the memory of four slots, beside Celery's own worker."""
    for rival in celery.RIVALS:
        share = forks.time_beside(results, rival.name)
        yield Target.at_most(f"forks, a task with a new process: beside {rival.name}", 1.0, share, times)
        share = forks.memory_beside(results, rival.name)
        yield Target.at_most(f"forks, memory of four slots: beside {rival.name}", 1.0, share, times)


def of_steps(results: Results) -> Iterator[Target]:
    """A step beside django-absurd's, the read of a waking, and the sleepers."""
    yield of_statements(f"steps, {steps.PLAIN}", 1, results, steps.PLAIN)
    cost = costs.beside(results, steps.PLAIN, steps.ABSURD)
    yield Target.at_most(f"steps, {steps.PLAIN}: CPU time, beside django-absurd", 1.0, cost, times)
    reads = costs.typical(results, steps.LONG, "reads")
    figure = f"steps, waking a {steps.LONG}: reads of its steps, rounded"
    yield Target.at_most(figure, 1, reads and round(reads), whole)
    idle = steps.most_sleepers(results)
    figure = f"steps, {idle.get('case', 'sleepers')}"
    yield Target.at_most(f"{figure}: leases", 0, idle.get("leases"), whole)
    yield Target.at_most(f"{figure}: an idle worker's share of a core", IDLE, idle.get("client"), percent)


def of_sequences(results: Results) -> Iterator[Target]:
    """The cost of a longer backlog, and the rates beside procrastinate's."""
    growth = costs.beside(results, sequences.LONG, sequences.SHORT)
    yield Target.at_most(
        "sequences: CPU time per job with ten times the backlog", LONG_SEQUENCE, growth, times
    )
    for case in (sequences.SHORT, sequences.LONG, sequences.MANY):
        share = costs.beside(results, case, sequences.of_rival(case), costs.speed)
        yield Target.at_least(f"sequences, {case}: of procrastinate's rate", 1.0, share, times)


def of_arrival(results: Results) -> Iterator[Target]:
    """The median wait beside pgqueuer's."""
    wait = arrival.beside_rival(results, OURS[0])
    yield Target.at_most(f"arrival, median wait: beside {arrival.RIVAL.name}", ARRIVAL, wait, times)


def of_statements(figure: str, wanted: int, results: Results, case: str) -> Target:
    """Statements for each job. Rounded: claims and heartbeats, which many jobs share, add a fraction."""
    count = costs.typical(results, case, "statements")
    return Target.at_most(f"{figure}: statements, rounded", wanted, count and round(count), whole)


def of_flat(results: Results) -> Iterator[Target]:
    """Rates beside that of the empty table."""
    rates = flat.groups(results)
    for case, wanted in FLAT.items():
        if case in rates:
            share = ratio(rates[case], rates.get(flat.EMPTY))
            yield Target.at_least(f"drain with {FLAT_NAMES[case]}, of the empty table", wanted, share, times)


def of_sqlite(results: Results) -> Iterator[Target]:
    """The rate, and nobody who meets a lock."""
    rates = drain.medians([result for result in results if result["case"] == "drain"])
    yield Target.at_least(
        "drain on SQLite, 1 process, jobs/s", SQLITE, rates.get((sqlite.CONTESTANT.name, 1)), rate
    )
    for result in results:
        if result["case"] == "together":
            met = result["locked"] + result["failed clients"] + result["missing"]
            yield Target.at_most("SQLite, four workers and clients: failures", 0, met, whole)


def of_memory(results: Results) -> Iterator[Target]:
    """The peak and the growth."""
    for result in results:
        yield Target.at_most("peak memory of a worker", MEMORY, result["peak"], megabytes)
        yield Target.at_most(f"growth over {result['jobs']:,} jobs", GROWTH, result["growth"], percent)


def section(found: Sequence[Target]) -> str:
    """Return the table."""
    words = {True: "yes", False: "**no**", None: "not measured"}
    rows = [(target.figure, target.wanted, target.measured, words[target.reached]) for target in found]
    return table(("figure", "wanted", "measured", "ok"), rows)


def milliseconds(value: float | None) -> str:
    """Write milliseconds."""
    return number(value, " ms")


def megabytes(value: float | None) -> str:
    """Write megabytes."""
    return number(value, " MB")


def percent(value: float | None) -> str:
    """Write a share."""
    return "–" if value is None else f"{value:.1%}"


def whole(value: float | None) -> str:
    """Write a count."""
    return number(value, digits=0)


FLAT_NAMES = {
    flat.BACKLOG: "the largest backlog and history",
    flat.FUTURE: "jobs due later at higher priorities",
    flat.QUEUES: f"{flat.QUEUE_NAMES} queues",
    flat.HELD: "an old snapshot held open",
}
FIGURES = {
    "arrivals": of_arrivals,
    "startup": of_startup,
    "enqueue": of_enqueue,
    "pickup": of_pickup,
    "request": of_request,
    "work": of_work,
    "features": of_features,
    "runners": of_runners,
    "forks": of_forks,
    "steps": of_steps,
    "sequences": of_sequences,
    "arrival": of_arrival,
    "flat": of_flat,
    "sqlite": of_sqlite,
    "memory": of_memory,
}
