"""`--pickup`: how long a job waits for an idle worker.

One client enqueues single jobs with random pauses. Latency runs from the return of the committed enqueue to
the handler's first line, and negative values count as zero. django_backwave's worker gets no `--queue`. It is
measured on an empty table, with a new queue name for each job, and without notifications. In that last case
the pauses are longer than the poll interval.

Other load on the machine inflates the tail latency of whichever contestant is being measured. So all workers
run concurrently and take turns at a few jobs each, which spreads the noise evenly. Contestants that poll
often or use a broker would disturb the others, and are measured afterwards with fewer jobs.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any

from benchmarks.contestants import BACKWAVE, Contestant
from benchmarks.environment import print_progress, summarize_error
from benchmarks.figures import format_number, markdown_table, percentile
from benchmarks.harness import START_TIMEOUT, Harness, Sandbox, wait_for
from benchmarks.processes import Workers
from benchmarks.timestamps import TimestampFile

EMPTY, NEW_QUEUES, POLLED = "empty table", "queues never used before", "without notifications"
#: The measured jobs in each turn, and the unmeasured jobs before them.
JOBS_PER_TURN, WARM_UP_JOBS = 25, 2
#: The fraction of the jobs that noisy contestants get; see `IdleWorker.is_noisy`.
NOISY_JOB_FRACTION = 0.125
#: Seconds that the last jobs of a turn may take.
LAST_JOB_TIMEOUT = 10.0
#: Seconds between two polls of django_backwave, by default.
POLL_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class Case:
    """A scenario, with the range of seconds to pause between jobs."""

    name: str
    min_pause: float = 0.05
    max_pause: float = 0.25
    environment: dict[str, str] = field(default_factory=dict)


CASES = (
    Case(EMPTY),
    Case(NEW_QUEUES, environment={"BENCH_FRESH_QUEUES": "1"}),
    Case(
        POLLED,
        min_pause=1.2 * POLL_SECONDS,
        max_pause=2.2 * POLL_SECONDS,
        environment={"BENCH_BACKWAVE_NOTIFY": "0"},
    ),
)


class IdleWorker:
    """One contestant's worker in one case, and the latencies measured so far."""

    def __init__(self, contestant: Contestant, case: Case, jobs: int) -> None:
        self.contestant, self.case = contestant, case
        self.waits: list[float] = []
        self.error: Exception | None = None
        share = NOISY_JOB_FRACTION if self.is_noisy else 1.0
        self._jobs = max(1, round(jobs * share / JOBS_PER_TURN)) * (WARM_UP_JOBS + JOBS_PER_TURN)
        self._next = 1
        # From ``start`` on:
        self._sandbox: Sandbox
        self._timestamps: TimestampFile
        self._running: Workers

    @property
    def is_noisy(self) -> bool:
        """Whether the idle worker causes load that would disturb other measurements."""
        contestant = self.contestant
        return contestant.polls or contestant.service != "postgres" or self.case.name == POLLED

    @property
    def has_jobs_left(self) -> bool:
        """Whether there are jobs left for it."""
        return self.error is None and self._next <= self._jobs

    def start(self, harness: Harness, stack: ExitStack) -> None:
        """Start the worker and wait for its first job. Closing `stack` stops the worker."""
        self._sandbox = stack.enter_context(harness.sandbox(self.contestant, **self.case.environment))
        self._timestamps = self._sandbox.create_timestamps(1 + self._jobs)
        self._timestamps.open_gate()
        self._running = stack.enter_context(self._sandbox.run_workers(1))
        self._sandbox.run_client("enqueue_each", 1)
        timestamps = self._timestamps
        if not wait_for(lambda: timestamps.ran_at(0) > 0, START_TIMEOUT, self._running):
            raise TimeoutError(f"The worker did not run a first job.\n{self._running.log_tail()}")

    def measure_turn(self) -> None:
        """Enqueue one turn's jobs, and record each latency in milliseconds."""
        timestamps, jobs = self._timestamps, range(self._next, self._next + WARM_UP_JOBS + JOBS_PER_TURN)
        self._next = jobs.stop
        instants = self._sandbox.run_client(
            "enqueue_with_pauses", len(jobs), jobs.start, self.case.min_pause, self.case.max_pause
        )
        if not wait_for(lambda: all(map(timestamps.ran_at, jobs)), LAST_JOB_TIMEOUT, self._running):
            raise TimeoutError(
                f"{timestamps.run_count()} of {jobs.stop} jobs ran.\n{self._running.log_tail()}"
            )
        for position, (_, after) in list(zip(jobs, instants, strict=True))[WARM_UP_JOBS:]:
            self.waits.append(max(0, timestamps.ran_at(position) - after) / 1e6)

    def result(self) -> dict[str, Any]:
        """Return the latency percentiles, or the error."""
        known = {"contestant": self.contestant.name, "case": self.case.name}
        if self.error is not None:
            return known | {"error": f"failed: {type(self.error).__name__}"}
        p50, p99 = percentile(self.waits, 0.5), percentile(self.waits, 0.99)
        return known | {"p50": p50, "p99": p99, "jobs": len(self.waits)}


def measure(harness: Harness, contestants: Sequence[Contestant], *, jobs: int) -> list[dict[str, Any]]:
    """Measure all contestants, and django_backwave in every case. Noisy workers run last."""
    workers = [
        IdleWorker(contestant, case, jobs)
        for contestant in contestants
        for case in (CASES if contestant.app == BACKWAVE.app else CASES[:1])
    ]
    for is_noisy in (False, True):
        measure_in_turns(harness, [worker for worker in workers if worker.is_noisy is is_noisy])
    return [worker.result() for worker in workers]


def measure_in_turns(harness: Harness, workers: Sequence[IdleWorker]) -> None:
    """Start all workers, and give them a few jobs each in round-robin order."""
    with ExitStack() as stack:
        for worker in workers:
            with record_failure(harness, worker):
                worker.start(harness, stack)
        while any(worker.has_jobs_left for worker in workers):
            for worker in workers:
                if worker.has_jobs_left:
                    with record_failure(harness, worker):
                        worker.measure_turn()
    for worker in workers:
        result = worker.result()
        summary = result.get("error") or f"p50 {result['p50']:.1f} ms, p99 {result['p99']:.1f} ms"
        print_progress(f"  {worker.contestant.name}, {worker.case.name}: {summary}")


@contextmanager
def record_failure(harness: Harness, worker: IdleWorker) -> Iterator[None]:
    """Record a contestant's exception, so that the others can continue."""
    try:
        yield
    except Exception as error:
        worker.error = error
        summary = summarize_error(error)
        harness.add_note(f"{worker.contestant.name}, pick-up, {worker.case.name}, failed: {summary}")


def render_section(results: Sequence[Mapping[str, Any]]) -> str:
    """Render the results as a Markdown table."""
    rows = [
        (
            result["contestant"] if result["case"] == EMPTY else f"{result['contestant']}, {result['case']}",
            format_number(result.get("p50"), digits=1),
            format_number(result.get("p99"), digits=1),
            str(result.get("jobs", result.get("error"))),
        )
        for result in results
    ]
    return markdown_table(("contestant", "p50, ms", "p99, ms", "jobs"), rows)
