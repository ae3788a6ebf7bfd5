"""A trial runs one setup's workers on a separate database, and observes them during one failure."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.failures.journal import CONTROL_JOB, END, FAILURE, JOB_NUMBERS, START, Journal
from benchmarks.failures.process_manager import ProcessManager
from benchmarks.failures.setups import Setup
from benchmarks.harness import PREPARE_TIMEOUT, Harness, Sandbox
from tests.support.postgres_server import PostgresServer

#: Seconds between two checks of the workers and the journal.
POLL_SECONDS = 0.25
#: Seconds that a worker gets to start a job. pgqueuer polls only every 30 if it misses the notification.
PICKUP_SECONDS = 60


@dataclass(slots=True, kw_only=True)
class Trial:
    """A trial in progress.

    server     the server that holds the trial's database; the benchmark has started it
    watch      for how many seconds after the start of the failure the jobs are watched, at most
    cancelled  set when the whole run is interrupted
    """

    setup: Setup
    sandbox: Sandbox
    manager: ProcessManager
    journal: Journal
    server: PostgresServer
    watch: int
    cancelled: threading.Event
    failed_at: float = 0.0

    def start_workers(self, is_ready: Callable[[], bool]) -> float:
        """Start the workers, and return the seconds until `is_ready`. Raises TimeoutError."""
        began = time.monotonic()
        self.manager.start(self.setup.workers)
        if not self.wait_for(is_ready, PICKUP_SECONDS):
            raise TimeoutError(f"No worker started the jobs.\n{self.sandbox.read_log()}")
        return time.monotonic() - began

    def begin_failure(self) -> None:
        """Start the clock, here and for the handlers."""
        self.journal.record(FAILURE)
        [self.failed_at] = self.journal.timestamps(FAILURE)

    def elapsed(self) -> float:
        """Return the seconds since the failure began."""
        return time.monotonic() - self.failed_at

    def wait_for(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Keep the workers running until the condition holds or the time is over; return whether it holds."""
        deadline = time.monotonic() + seconds
        while not condition():
            if time.monotonic() >= deadline:
                return False
            if self.cancelled.wait(POLL_SECONDS):
                raise CancelledError
            self.manager.replace_exited()
        return True

    def sleep(self, seconds: float) -> None:
        """Sleep while still restarting workers that exit."""
        self.wait_for(lambda: False, seconds)

    def control_job_has_ended(self) -> bool:
        """Return whether a worker has run the control job."""
        return bool(self.journal.timestamps(END, CONTROL_JOB))

    def takes_new_jobs(self) -> bool:
        """Enqueue the control job, and say whether a worker runs it."""
        self.sandbox.run_client("enqueue_one", CONTROL_JOB, timeout=PREPARE_TIMEOUT)
        return self.wait_for(self.control_job_has_ended, PICKUP_SECONDS)

    def observe(self) -> dict[str, Any]:
        """Return, for each job, its state in the queue, its rows, and when its handler started and ended."""
        states = self.sandbox.run_client("states", timeout=PREPARE_TIMEOUT)
        with self.sandbox.connection() as connection:
            rows = dict(connection.execute("SELECT job, count(*) FROM ledger GROUP BY job").fetchall())
        jobs = [
            {
                "state": states.get(str(job)),
                "rows": rows.get(job, 0),
                "starts": self._seconds_since_failure(START, job),
                "ends": self._seconds_since_failure(END, job),
            }
            for job in JOB_NUMBERS
        ]
        return {"jobs": jobs, "watched": round(self.elapsed()), "exit_codes": list(self.manager.exit_codes)}

    def _seconds_since_failure(self, event: str, job: int) -> list[float]:
        return [round(timestamp - self.failed_at, 1) for timestamp in self.journal.timestamps(event, job)]


@contextmanager
def open_trial(
    harness: Harness,
    server: PostgresServer,
    setup: Setup,
    *,
    watch: int,
    cancelled: threading.Event,
    log: Path,
) -> Iterator[Trial]:
    """Yield a trial without jobs or workers. Afterwards remove all of it, except the workers' `log`."""
    broker = {"BENCH_BROKER_URL": harness.brokers["redis"]} if setup.needs_redis else {}
    with ExitStack() as stack:
        sandbox = stack.enter_context(harness.sandbox(setup.contestant(), **broker))
        stack.callback(lambda: log.write_text(sandbox.read_log()))
        if setup.needs_redis:
            stack.callback(sandbox.run_client, "clean", timeout=PREPARE_TIMEOUT)
        with sandbox.connection() as connection:
            connection.execute("CREATE TABLE ledger (job integer)")
        manager = ProcessManager(sandbox, stack.enter_context(sandbox.run_workers(0)))
        stack.callback(manager.kill_all)
        yield Trial(
            setup=setup,
            sandbox=sandbox,
            manager=manager,
            journal=Journal(sandbox.folder),
            server=server,
            watch=watch,
            cancelled=cancelled,
        )
