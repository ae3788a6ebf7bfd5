"""`--arrivals`: what workers cost at low job rates and when idle.

Workers have their default settings and log, and reach the database through the proxy of `--arrival`. A client
enqueues directly, at random instants; a handler sleeps for 5 to 50 ms. See `benchmarks.low_rate_load`.

- Costs: all contestants run side by side, each case in a database of its own, so that other load falls on all
  alike. Statements are all that the workers send in that time, polls and cleanups too, over all rounds.
  CPU time is that of the workers and of the server's processes for their connections. The enqueue is in
  neither.
- Idle: one more worker of each contestant gets no job during all of that.
- Starts: jobs come about a second apart. The round trips are the statements that the worker sends between the
  call of the enqueue and the handler's first line; the median leaves out a poll that falls in between.
- Prune: one worker gets ten jobs per second beside many finished jobs, which in turn are too young to prune
  and old enough. The wait is as in `--pickup`, and the percentiles are over the jobs of all rounds. The
  worker prunes at its own pace, so a run sees only the beginning of a large prune.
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

from benchmarks import costs, cpu, low_rate_load
from benchmarks.contestants import BACKWAVE, BY_NAME, Contestant
from benchmarks.environment import print_progress, summarize_error
from benchmarks.figures import format_number, format_ratio, markdown_table, median, percentile, ratio
from benchmarks.harness import PREPARE_TIMEOUT, Harness, Sandbox, wait_for
from benchmarks.measures.drain import DEFAULT_LOG_ENV
from benchmarks.measures.steady_latency import LAST_JOB_TIMEOUT, NETWORK_DELAY, RIVAL
from benchmarks.processes import Workers
from benchmarks.seeding import JOB_TABLE, JobSeeder
from benchmarks.timestamps import TIMESTAMPS_ENV, TimestampFile

type Results = Sequence[costs.Result]

CONTESTANTS = (BACKWAVE, RIVAL, BY_NAME["procrastinate"])
#: The jobs per second and the numbers of workers to measure.
RATES, WORKER_COUNTS = (1, 10), (1, 3)
IDLE, PLAIN, LIMITED = "idle", "a plain job", "a limited job"
NOT_PRUNING, PRUNING = "nothing to prune", "beside a prune"
#: Time for new workers to finish their first jobs and maintenance tasks.
WARM_UP_SECONDS = 3.0
#: The range of seconds between jobs when the start latency is measured.
PAUSE_RANGE = (0.7, 1.3)

METHOD_TEXT = """\
Workers have their default settings and log, and jobs come at random times and take 5 to 50 ms.
The contestants run concurrently.
The statements and CPU time include the workers' polling and cleanups, but not the enqueue."""


@dataclass(frozen=True, slots=True)
class Sizes:
    """The job counts and durations of this measure."""

    seconds: int
    starts: int
    finished: int
    rounds: int


@dataclass(frozen=True, slots=True)
class UsageSample:
    """The workers' cumulative resource usage. `backends` maps server pids to CPU seconds."""

    at: float
    statements: int
    client: float
    backends: dict[int, float]


@dataclass(slots=True)
class WorkerGroup:
    """The running workers of one sandbox, and the number of their next job."""

    sandbox: Sandbox
    timestamps: TimestampFile
    running: Workers
    workers: int
    next_job: int = 1
    backends: dict[int, float] = field(default_factory=dict)  # includes closed connections

    def warm_up(self) -> None:
        """Enqueue jobs until each worker has run one, which shows that it is up."""
        deadline = time.monotonic() + PREPARE_TIMEOUT
        while self.timestamps.ready_processes() < self.workers:
            if time.monotonic() > deadline:
                raise TimeoutError(f"Not every worker ran a first job.\n{self.running.log_tail()}")
            # Always number 0. Several workers need a burst, or the quickest would get every job.
            self.sandbox.run_client("enqueue_warm_up_jobs", 1 if self.workers == 1 else 40)
            wait_for(lambda: self.timestamps.ready_processes() >= self.workers, 1.0, self.running)

    def sample_usage(self) -> UsageSample:
        """Return the resource usage so far."""
        self.sample_server_cpu()
        statements = self.sandbox.proxy.statement_count()
        return UsageSample(time.monotonic(), statements, self.running.cpu_seconds(), dict(self.backends))

    def sample_server_cpu(self) -> None:
        """Record each server process's CPU time, which is unreadable once its connection closes."""
        if self.sandbox.server_pid:
            with self.sandbox.connection() as connection:
                query = "SELECT pid FROM pg_stat_activity WHERE client_port = ANY(%s)"
                for (pid,) in connection.execute(query, [self.sandbox.proxy.ports]).fetchall():
                    with suppress(OSError):  # it has just ended, and was read before that
                        self.backends[pid] = cpu.process_tree_seconds(pid)

    def wait_for_starts(self, count: int) -> list[int]:
        """Wait for the next `count` jobs, and return their start times."""
        numbers = range(self.next_job, self.next_job + count)
        if not wait_for(lambda: all(map(self.timestamps.ran_at, numbers)), LAST_JOB_TIMEOUT, self.running):
            raise TimeoutError(f"Not all jobs ran.\n{self.running.log_tail()}")
        self.next_job += count
        return [self.timestamps.ran_at(position) for position in numbers]


def with_defaults(contestant: Contestant, job: str = "busy") -> Contestant:
    """Return the contestant with its default settings, and with jobs that sleep briefly."""
    if contestant == BACKWAVE:
        environment = {**contestant.environment, "BENCH_JOB": job, DEFAULT_LOG_ENV: "1"}
        return replace(contestant, app="backwave_low_rate", environment=environment)
    worker = tuple(each for each in contestant.worker if each not in ("--log-level", "warning"))
    return replace(contestant, worker=worker, environment={low_rate_load.ENABLED_ENV: "1"})


def measure(harness: Harness, contestants: Sequence[Contestant], sizes: Sizes) -> list[dict[str, Any]]:
    """Measure every contestant's costs and our latency. A part that fails is noted and skipped."""
    parts: dict[str, Callable[[], Iterator[dict[str, Any]]]] = {}
    if contestants:
        parts["costs"] = partial(measure_costs, harness, contestants, sizes)
    if BACKWAVE in contestants:
        parts |= {
            "starts": partial(measure_start_latency, harness, sizes),
            "prune": partial(measure_prune_latency, harness, sizes),
        }
    results = []
    for name, part in parts.items():
        try:
            for result in part():
                results.append(result)
        except Exception as error:
            harness.add_note(f"arrivals, {name}, failed: {summarize_error(error)}")
    return results


@contextmanager
def start_worker_group(sandbox: Sandbox, workers: int, jobs: int) -> Iterator[WorkerGroup]:
    """Start workers behind the proxy, with timestamp slots for `jobs` jobs and the warm-up job."""
    timestamps = sandbox.create_timestamps(1 + jobs)
    timestamps.open_gate()
    with sandbox.use_proxy(delay=NETWORK_DELAY), sandbox.run_workers(workers) as running:
        group = WorkerGroup(sandbox, timestamps, running, workers)
        sandbox.proxy.before_disconnect = group.sample_server_cpu
        yield group


@contextmanager
def start_clients(
    groups: Sequence[WorkerGroup], per_second: int, seconds: int, rounds: range
) -> Iterator[list[Future[list[int]]]]:
    """Start a client for each worker group. All begin to enqueue when the block is entered."""
    first = groups[0]
    gate = TimestampFile(first.timestamps.path.with_suffix(f".gate-{first.next_job}"), 1)
    with ThreadPoolExecutor(len(groups)) as pool:
        clients = [
            pool.submit(
                group.sandbox.run_client,
                *(
                    "enqueue_at_random_times",
                    group.next_job,
                    per_second,
                    seconds,
                    rounds.start,
                    rounds.stop,
                    index / len(groups),
                ),
                **{TIMESTAMPS_ENV: str(gate.path)},
            )
            for index, group in enumerate(groups)
        ]
        try:
            wait_for(
                lambda: gate.ready_processes() == len(groups) or any(client.done() for client in clients),
                PREPARE_TIMEOUT,
                first.running,
            )
        finally:
            gate.open_gate()
        yield clients


def measure_costs(
    harness: Harness, contestants: Sequence[Contestant], sizes: Sizes
) -> Iterator[dict[str, Any]]:
    """Yield the costs of each round, and those of the idle workers."""
    jobs = sum(RATES) * sizes.seconds * sizes.rounds
    with ExitStack() as stack:

        def group(contestant: Contestant, workers: int) -> WorkerGroup:
            sandbox = stack.enter_context(harness.sandbox(with_defaults(contestant)))
            return stack.enter_context(start_worker_group(sandbox, workers, jobs))

        idle = [group(contestant, 1) for contestant in contestants]
        busy = [group(contestant, workers) for workers in WORKER_COUNTS for contestant in contestants]
        for each in (*idle, *busy):
            each.warm_up()
        time.sleep(WARM_UP_SECONDS)
        resting = [each.sample_usage() for each in idle]
        for per_second in RATES:
            yield from measure_at_rate(busy, per_second, sizes)
        for each, before in zip(idle, resting, strict=True):
            after = each.sample_usage()
            each.running.raise_if_dead()
            minutes = (after.at - before.at) / 60
            yield {"case": f"{each.sandbox.contestant.name}, {IDLE}", **usage_between(before, after, minutes)}


def measure_at_rate(groups: Sequence[WorkerGroup], per_second: int, sizes: Sizes) -> Iterator[dict[str, Any]]:
    """Enqueue at one rate for all groups, and yield the cost per job of each round."""
    print_progress(f"  {per_second} a second, for {sizes.rounds * sizes.seconds} s")
    jobs, readings = per_second * sizes.seconds, []
    with start_clients(groups, per_second, sizes.seconds, range(sizes.rounds)) as clients:
        begin = time.monotonic()
        for turn in range(1 + sizes.rounds):
            time.sleep(max(0.0, begin + turn * sizes.seconds - time.monotonic()))
            readings.append([group.sample_usage() for group in groups])
    for index, (group, client) in enumerate(zip(groups, clients, strict=True)):
        group.wait_for_starts(len(client.result()))
        name = case_name(group.sandbox.contestant.name, per_second, group.workers)
        for turn in range(sizes.rounds):
            yield {
                "case": name,
                "round": turn,
                **usage_between(readings[turn][index], readings[turn + 1][index], jobs),
            }


def usage_between(before: UsageSample, after: UsageSample, count: float) -> dict[str, float | None]:
    """Return the statements and CPU µs between two samples, divided by `count` (jobs or minutes)."""
    server = sum(after.backends.values()) - sum(before.backends.values())
    return {
        "statements": (after.statements - before.statements) / count,
        "client": (after.client - before.client) / count * 1e6,
        "server": server / count * 1e6 if after.backends else None,
    }


def measure_start_latency(harness: Harness, sizes: Sizes) -> Iterator[dict[str, Any]]:
    """Yield the round trips and the wait of a plain and of a limited job."""
    for name, job in ((PLAIN, "busy"), (LIMITED, "limited")):
        print_progress(f"  the start of {name}")
        with (
            harness.sandbox(with_defaults(BACKWAVE, job)) as sandbox,
            start_worker_group(sandbox, 1, sizes.starts) as group,
        ):
            group.warm_up()
            calls = sandbox.run_client("enqueue_with_pauses", sizes.starts, group.next_job, *PAUSE_RANGE)
            started, sent = group.wait_for_starts(sizes.starts), sandbox.proxy.statement_times()
        trips = median_round_trips([before for before, _ in calls], started, sent)
        yield {
            "case": name,
            "trips": trips,
            "p50": median(latencies_ms([after for _, after in calls], started)),
        }


def median_round_trips(called: Sequence[int], started: Sequence[int], sent: Sequence[int]) -> float | None:
    """Return the median number of statements that were sent between a job's enqueue and its start."""
    return median(
        bisect_left(sent, start) - bisect_left(sent, call)
        for call, start in zip(called, started, strict=True)
    )


def latencies_ms(enqueued: Sequence[int], started: Sequence[int]) -> list[float]:
    """Return the milliseconds from each enqueue's return to the start; instants are in ns."""
    return [max(0, start - end) / 1e6 for end, start in zip(enqueued, started, strict=True)]


def measure_prune_latency(harness: Harness, sizes: Sizes) -> Iterator[dict[str, Any]]:
    """Yield each round's latencies, with and without a concurrent prune."""
    print_progress(f"  beside {sizes.finished:,} finished jobs")
    ours, per_second = with_defaults(BACKWAVE), max(RATES)
    with harness.sandbox(ours) as sandbox:
        seeder = JobSeeder(sandbox)
        seeder.create_templates()
        seeder.add_finished(sizes.finished)
        sandbox.vacuum_and_analyze()
        sandbox.contestant = replace(
            ours, worker=("-m", "benchmarks.apps.backwave_low_rate", *ours.worker[-2:])
        )
        for turn in range(sizes.rounds):
            for name, keep in ((NOT_PRUNING, ""), (PRUNING, "1")):
                sandbox.environment["BENCH_KEEP_DONE"] = keep
                with start_worker_group(sandbox, 1, per_second * sizes.seconds) as group:
                    group.warm_up()
                    before, begin = count_finished_copies(sandbox), time.monotonic()
                    with start_clients([group], per_second, sizes.seconds, range(turn, turn + 1)) as (
                        client,
                    ):
                        enqueued = client.result()
                    started = group.wait_for_starts(len(enqueued))
                    left = count_finished_copies(sandbox)
                    pruned = (before - left) / (time.monotonic() - begin)
                if name == PRUNING and not (pruned and left):
                    raise RuntimeError("The prune did not last for the whole round.")
                yield {
                    "case": name,
                    "round": turn,
                    "waits": latencies_ms(enqueued, started),
                    "pruned": pruned,
                }


def count_finished_copies(sandbox: Sandbox) -> int:
    """Count the seeded finished jobs that remain. `JobSeeder` marks them with a digit of their id."""
    with sandbox.connection() as connection:
        return connection.execute(
            f"SELECT count(*) FROM {JOB_TABLE} WHERE substr(id::text, 15, 1) = 'c'"
        ).fetchone()[0]


def case_name(name: str, per_second: int, workers: int) -> str:
    """Return the name of a contestant's case."""
    return f"{name}, {per_second} a second, {workers} at work"


def mean_statements(results: Results, name: str) -> float | None:
    """Return a case's mean statement count. A median would miss rare maintenance tasks."""
    counts = [result["statements"] for result in results if result["case"] == name]
    return ratio(sum(counts), len(counts))


def cpu_ratio_to_rival(results: Results, name: str, per_second: int, workers: int) -> float | None:
    """Return a contestant's CPU time as a multiple of the rival's."""
    return costs.median_ratio(
        results, case_name(name, per_second, workers), case_name(RIVAL.name, per_second, workers)
    )


def latency_percentile(results: Results, name: str, share: float) -> float | None:
    """Return a percentile of a case's waits, over all rounds."""
    found = [each for result in results if result["case"] == name for each in result["waits"]]
    return percentile(found, share) if found else None


def prune_slowdown(results: Results) -> float | None:
    """Return the p99 latency during a prune, as a multiple of the p99 without one."""
    return ratio(latency_percentile(results, PRUNING, 0.99), latency_percentile(results, NOT_PRUNING, 0.99))


def render_section(results: Results) -> str:
    """Return the method, the table of all contestants, and that of django_backwave alone."""
    measured = {result["case"].partition(",")[0] for result in results}
    names = [one.name for one in CONTESTANTS if one.name in measured]
    rows = []
    for per_second in RATES:
        for workers in WORKER_COUNTS:
            load = f"{per_second} per second, {'one worker' if workers == 1 else f'{workers} workers'}"
            counts = (
                format_number(mean_statements(results, case_name(name, per_second, workers)))
                for name in names
            )
            shares = (format_ratio(cpu_ratio_to_rival(results, name, per_second, workers)) for name in names)
            rows += [
                (f"{load}: statements per job", *counts),
                (f"… CPU time, of {RIVAL.name}'s", *shares),
            ]
    idle = (format_number(mean_statements(results, f"{name}, {IDLE}"), digits=0) for name in names)
    rows.append(("an idle worker: statements per minute", *idle))
    parts = [METHOD_TEXT, markdown_table(("jobs", *names), rows)]
    if BACKWAVE.name in names:
        parts.append(markdown_table((f"{BACKWAVE.name} alone", "value"), backwave_only_rows(results)))
    return "\n\n".join(parts) if names else ""


def backwave_only_rows(results: Results) -> Iterator[tuple[str, str]]:
    """Yield the rows that only django_backwave has."""
    for name in (PLAIN, LIMITED):
        trips = costs.case_median(results, name, "trips")
        yield f"{name}: round trips from notification to start", format_number(trips, digits=0)
        yield "… median wait, ms", format_number(costs.case_median(results, name, "p50"))
    for name in (NOT_PRUNING, PRUNING):
        yield (
            f"{max(RATES)} per second, {name}: p99 of the wait, ms",
            format_number(latency_percentile(results, name, 0.99)),
        )
    yield "… of the usual p99", format_ratio(prune_slowdown(results))
    yield "… jobs pruned per second", format_number(costs.case_median(results, PRUNING, "pruned"), digits=0)
