"""`--arrivals`: what workers cost when jobs come one by one, and when none come.

Workers have their default settings and log, and reach the database through the proxy of `--arrival`. A client
enqueues directly, at random instants; a handler sleeps for 5 to 50 ms. See `benchmarks.everyday`.

- Costs: all contestants run side by side, each case in a database of its own, so that other load falls on all
  alike. Statements are all that the workers send in that time, polls and chores too, over all rounds.
  CPU time is that of the workers and of the server's processes for their connections. The enqueue is in
  neither.
- Idle: one more worker of each contestant gets no job during all of that.
- Starts: jobs come about a second apart. The round trips are the statements that the worker sends between the
  call of the enqueue and the handler's first line; the median leaves out a poll that falls in between.
- Prune: one worker gets ten jobs a second beside many finished jobs, which in turn are too young to prune and
  old enough. The wait is as in `--pickup`, and the percentiles are over the jobs of all rounds. The worker
  prunes at its own pace, so a run sees only the beginning of a large prune.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from benchmarks import costs, cpu, everyday
from benchmarks.contestants import BACKWAVE, BY_NAME, Contestant
from benchmarks.environment import briefly, say
from benchmarks.figures import median, number, percentile, ratio, table, times
from benchmarks.measures.arrival import DELAY, LATE, RIVAL
from benchmarks.measures.drain import DEFAULT_LOG
from benchmarks.processes import Workers
from benchmarks.rows import JOB, Rows
from benchmarks.site import PREPARE, Place, Site, wait_for
from benchmarks.stamps import VARIABLE, Stamps

type Results = Sequence[costs.Result]

CONTESTANTS = (BACKWAVE, RIVAL, BY_NAME["procrastinate"])
#: Jobs a second, and workers.
RATES, WORKERS = (1, 10), (1, 3)
IDLE, PLAIN, LIMITED = "idle", "a plain job", "a limited job"
USUAL, PRUNING = "nothing to prune", "beside a prune"
#: Seconds for new workers to get over their first jobs and chores.
CALM = 3.0
#: Seconds between two jobs whose start is followed.
APART = (0.7, 1.3)

METHOD = """\
Workers have their default settings and log, and jobs come at random times and take 5 to 50 ms.
The contestants run concurrently.
The statements and CPU time include the workers' polling and cleanups, but not the enqueue."""


@dataclass(frozen=True, slots=True)
class Sizes:
    """How much of everything."""

    seconds: int
    starts: int
    finished: int
    rounds: int


@dataclass(frozen=True, slots=True)
class Reading:
    """What the workers of a place have used so far; `backends` has the seconds of each server process."""

    at: float
    statements: int
    client: float
    backends: dict[int, float]


@dataclass(slots=True)
class Stand:
    """Running workers in a place of their own, and the number of their next job."""

    place: Place
    stamps: Stamps
    running: Workers
    workers: int
    next: int = 1
    backends: dict[int, float] = field(default_factory=dict)  # also those that have ended

    def warm_up(self) -> None:
        """Enqueue jobs until each worker has run one, which shows that it is up."""
        deadline = time.monotonic() + PREPARE
        while self.stamps.arrived() < self.workers:
            if time.monotonic() > deadline:
                raise TimeoutError(f"Not every worker ran a first job.\n{self.running.tail()}")
            # Always number 0. Several workers need a burst, or the quickest would get every job.
            self.place.client("again", 1 if self.workers == 1 else 40)
            wait_for(lambda: self.stamps.arrived() >= self.workers, 1.0, self.running)

    def read(self) -> Reading:
        """Take a reading."""
        self.read_backends()
        statements = self.place.proxy.statements()
        return Reading(time.monotonic(), statements, self.running.seconds(), dict(self.backends))

    def read_backends(self) -> None:
        """Note the server's time so far. That of a connection can't be read once it is closed."""
        if self.place.server:
            with self.place.connection() as connection:
                query = "SELECT pid FROM pg_stat_activity WHERE client_port = ANY(%s)"
                for (pid,) in connection.execute(query, [self.place.proxy.ports]).fetchall():
                    with suppress(OSError):  # it has just ended, and was read before that
                        self.backends[pid] = cpu.seconds(pid)

    def started(self, count: int) -> list[int]:
        """Wait for the next so many jobs, and return when each started."""
        numbers = range(self.next, self.next + count)
        if not wait_for(lambda: all(map(self.stamps.at, numbers)), LATE, self.running):
            raise TimeoutError(f"Not all jobs ran.\n{self.running.tail()}")
        self.next += count
        return [self.stamps.at(position) for position in numbers]


def with_defaults(contestant: Contestant, job: str = "busy") -> Contestant:
    """Return a contestant with jobs that take their time, and without what it was tuned to for a drain."""
    if contestant == BACKWAVE:
        environment = {**contestant.environment, "BENCH_JOB": job, DEFAULT_LOG: "1"}
        return replace(contestant, app="arriving", environment=environment)
    worker = tuple(each for each in contestant.worker if each not in ("--log-level", "warning"))
    return replace(contestant, worker=worker, environment={everyday.VARIABLE: "1"})


def measure(site: Site, contestants: Sequence[Contestant], sizes: Sizes) -> list[dict[str, Any]]:
    """Measure the costs of all, and the waits of ours; a part that fails is noted and left out."""
    parts: dict[str, Callable[[], Iterator[dict[str, Any]]]] = {}
    if contestants:
        parts["costs"] = partial(side_by_side, site, contestants, sizes)
    if BACKWAVE in contestants:
        parts |= {"starts": partial(starts, site, sizes), "prune": partial(prune, site, sizes)}
    results = []
    for name, part in parts.items():
        try:
            for result in part():
                results.append(result)
        except Exception as error:
            site.note(f"arrivals, {name}, failed: {briefly(error)}")
    return results


@contextmanager
def standing(place: Place, workers: int, jobs: int) -> Iterator[Stand]:
    """Start workers behind the proxy, for so many jobs beside the first."""
    stamps = place.stamps(1 + jobs)
    stamps.open()
    with place.proxied(delay=DELAY), place.workers(workers) as running:
        stand = Stand(place, stamps, running, workers)
        place.proxy.before_goodbye = stand.read_backends
        yield stand


@contextmanager
def arriving(
    stands: Sequence[Stand], per_second: int, seconds: int, rounds: range
) -> Iterator[list[Future[list[int]]]]:
    """Start a client for each stand; all begin to enqueue when the block begins."""
    first = stands[0]
    gate = Stamps(first.stamps.path.with_suffix(f".gate-{first.next}"), 1)
    with ThreadPoolExecutor(len(stands)) as pool:
        clients = [
            pool.submit(
                stand.place.client,
                *(
                    "randomly",
                    stand.next,
                    per_second,
                    seconds,
                    rounds.start,
                    rounds.stop,
                    index / len(stands),
                ),
                **{VARIABLE: str(gate.path)},
            )
            for index, stand in enumerate(stands)
        ]
        try:
            wait_for(
                lambda: gate.arrived() == len(stands) or any(client.done() for client in clients),
                PREPARE,
                first.running,
            )
        finally:
            gate.open()
        yield clients


def side_by_side(site: Site, contestants: Sequence[Contestant], sizes: Sizes) -> Iterator[dict[str, Any]]:
    """Yield the costs of each round, and those of the idle workers."""
    jobs = sum(RATES) * sizes.seconds * sizes.rounds
    with ExitStack() as stack:

        def stand(contestant: Contestant, workers: int) -> Stand:
            place = stack.enter_context(site.place(with_defaults(contestant)))
            return stack.enter_context(standing(place, workers, jobs))

        idle = [stand(contestant, 1) for contestant in contestants]
        busy = [stand(contestant, workers) for workers in WORKERS for contestant in contestants]
        for each in (*idle, *busy):
            each.warm_up()
        time.sleep(CALM)
        resting = [each.read() for each in idle]
        for per_second in RATES:
            yield from at_rate(busy, per_second, sizes)
        for each, before in zip(idle, resting, strict=True):
            after = each.read()
            each.running.raise_if_dead()
            minutes = (after.at - before.at) / 60
            yield {"case": f"{each.place.contestant.name}, {IDLE}", **used(before, after, minutes)}


def at_rate(stands: Sequence[Stand], per_second: int, sizes: Sizes) -> Iterator[dict[str, Any]]:
    """Let jobs come for all stands, and yield what each job of a round cost."""
    say(f"  {per_second} a second, for {sizes.rounds * sizes.seconds} s")
    jobs, readings = per_second * sizes.seconds, []
    with arriving(stands, per_second, sizes.seconds, range(sizes.rounds)) as clients:
        begin = time.monotonic()
        for turn in range(1 + sizes.rounds):
            time.sleep(max(0.0, begin + turn * sizes.seconds - time.monotonic()))
            readings.append([stand.read() for stand in stands])
    for index, (stand, client) in enumerate(zip(stands, clients, strict=True)):
        stand.started(len(client.result()))
        name = case(stand.place.contestant.name, per_second, stand.workers)
        for turn in range(sizes.rounds):
            yield {
                "case": name,
                "round": turn,
                **used(readings[turn][index], readings[turn + 1][index], jobs),
            }


def used(before: Reading, after: Reading, count: float) -> dict[str, float | None]:
    """Return statements and µs for each of so many jobs or minutes."""
    server = sum(after.backends.values()) - sum(before.backends.values())
    return {
        "statements": (after.statements - before.statements) / count,
        "client": (after.client - before.client) / count * 1e6,
        "server": server / count * 1e6 if after.backends else None,
    }


def starts(site: Site, sizes: Sizes) -> Iterator[dict[str, Any]]:
    """Yield the round trips and the wait of a plain and of a limited job."""
    for name, job in ((PLAIN, "busy"), (LIMITED, "limited")):
        say(f"  the start of {name}")
        with site.place(with_defaults(BACKWAVE, job)) as place, standing(place, 1, sizes.starts) as stand:
            stand.warm_up()
            calls = place.client("spaced", sizes.starts, stand.next, *APART)
            started, sent = stand.started(sizes.starts), place.proxy.instants()
        trips = round_trips([before for before, _ in calls], started, sent)
        yield {"case": name, "trips": trips, "p50": median(waits([after for _, after in calls], started))}


def round_trips(called: Sequence[int], started: Sequence[int], sent: Sequence[int]) -> float | None:
    """Return the median number of statements that were sent between a job's enqueue and its start."""
    return median(
        bisect_left(sent, start) - bisect_left(sent, call)
        for call, start in zip(called, started, strict=True)
    )


def waits(enqueued: Sequence[int], started: Sequence[int]) -> list[float]:
    """Return the milliseconds from each enqueue's return to the start; instants are in ns."""
    return [max(0, start - end) / 1e6 for end, start in zip(enqueued, started, strict=True)]


def prune(site: Site, sizes: Sizes) -> Iterator[dict[str, Any]]:
    """Yield the waits of each round, with nothing to prune and beside a prune."""
    say(f"  beside {sizes.finished:,} finished jobs")
    ours, per_second = with_defaults(BACKWAVE), max(RATES)
    with site.place(ours) as place:
        rows = Rows(place)
        rows.prepare()
        rows.finished(sizes.finished)
        place.settle_down()
        place.contestant = replace(ours, worker=("-m", "benchmarks.apps.arriving", *ours.worker[-2:]))
        for turn in range(sizes.rounds):
            for name, keep in ((USUAL, ""), (PRUNING, "1")):
                place.environment["BENCH_KEEP_DONE"] = keep
                with standing(place, 1, per_second * sizes.seconds) as stand:
                    stand.warm_up()
                    before, begin = history(place), time.monotonic()
                    with arriving([stand], per_second, sizes.seconds, range(turn, turn + 1)) as (client,):
                        enqueued = client.result()
                    started = stand.started(len(enqueued))
                    left = history(place)
                    pruned = (before - left) / (time.monotonic() - begin)
                if name == PRUNING and not (pruned and left):
                    raise RuntimeError("The prune did not last for the whole round.")
                yield {"case": name, "round": turn, "waits": waits(enqueued, started), "pruned": pruned}


def history(place: Place) -> int:
    """Return how many of the copied jobs are left; `Rows` marks them with a digit of their id."""
    with place.connection() as connection:
        return connection.execute(
            f"SELECT count(*) FROM {JOB} WHERE substr(id::text, 15, 1) = 'c'"
        ).fetchone()[0]


def case(name: str, per_second: int, workers: int) -> str:
    """Return the name of a contestant's case."""
    return f"{name}, {per_second} a second, {workers} at work"


def statements(results: Results, name: str) -> float | None:
    """Return a case's statements over all rounds: a median would leave out the chores that are rare."""
    counts = [result["statements"] for result in results if result["case"] == name]
    return ratio(sum(counts), len(counts))


def beside_rival(results: Results, name: str, per_second: int, workers: int) -> float | None:
    """Return a contestant's CPU time as a multiple of the rival's."""
    return costs.beside(results, case(name, per_second, workers), case(RIVAL.name, per_second, workers))


def wait(results: Results, name: str, share: float) -> float | None:
    """Return a percentile of a case's waits, over all rounds."""
    found = [each for result in results if result["case"] == name for each in result["waits"]]
    return percentile(found, share) if found else None


def held_up(results: Results) -> float | None:
    """Return the 99th percentile of the waits beside a prune, as a multiple of the usual one."""
    return ratio(wait(results, PRUNING, 0.99), wait(results, USUAL, 0.99))


def section(results: Results) -> str:
    """Return the method, the table of all contestants, and that of django_backwave alone."""
    measured = {result["case"].partition(",")[0] for result in results}
    names = [one.name for one in CONTESTANTS if one.name in measured]
    rows = []
    for per_second in RATES:
        for workers in WORKERS:
            load = f"{per_second} per second, {'one worker' if workers == 1 else f'{workers} workers'}"
            counts = (number(statements(results, case(name, per_second, workers))) for name in names)
            shares = (times(beside_rival(results, name, per_second, workers)) for name in names)
            rows += [
                (f"{load}: statements per job", *counts),
                (f"… CPU time, of {RIVAL.name}'s", *shares),
            ]
    idle = (number(statements(results, f"{name}, {IDLE}"), digits=0) for name in names)
    rows.append(("an idle worker: statements per minute", *idle))
    parts = [METHOD, table(("jobs", *names), rows)]
    if BACKWAVE.name in names:
        parts.append(table((f"{BACKWAVE.name} alone", "value"), of_ours(results)))
    return "\n\n".join(parts) if names else ""


def of_ours(results: Results) -> Iterator[tuple[str, str]]:
    """Yield the rows that only django_backwave has."""
    for name in (PLAIN, LIMITED):
        trips = costs.typical(results, name, "trips")
        yield f"{name}: round trips from notification to start", number(trips, digits=0)
        yield "… median wait, ms", number(costs.typical(results, name, "p50"))
    for name in (USUAL, PRUNING):
        yield f"{max(RATES)} per second, {name}: p99 of the wait, ms", number(wait(results, name, 0.99))
    yield "… of the usual p99", times(held_up(results))
    yield "… jobs pruned per second", number(costs.typical(results, PRUNING, "pruned"), digits=0)
