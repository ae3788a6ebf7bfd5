"""`--failures`: what becomes of three running jobs when a worker or the database fails.

Each setup meets each failure in a trial of its own. Trials mostly wait, so they run concurrently, each in a
thread. They start some seconds apart, which also spreads their failures and restarts over time.

All databases are on servers that this module starts, whatever `--postgres-url` says. A trial that stops its
server has one to itself.
"""

from __future__ import annotations

import re
import shutil
import threading
from collections.abc import Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Any

from benchmarks import cpu
from benchmarks.contestants import BY_NAME, Contestant
from benchmarks.environment import print_progress, summarize_error
from benchmarks.failures.process_manager import RESTART_SECONDS
from benchmarks.failures.scenarios import FREEZE, MIN_WATCH_SECONDS, ROLLBACK, SCENARIOS, Scenario
from benchmarks.failures.setups import CONCURRENCY, LONG_LEASE, SETUPS, VISIBILITY_TIMEOUT, Setup
from benchmarks.failures.trial import open_trial
from benchmarks.failures.verdict import verdict
from benchmarks.figures import markdown_table
from benchmarks.harness import Harness
from benchmarks.paths import RESULTS_DIR
from benchmarks.server import DURABLE_CONFIG, PostgresDatabases
from tests.support.postgres_server import PostgresServer

CONTESTANTS = tuple(BY_NAME[name] for name in dict.fromkeys(setup.queue for setup in SETUPS))
#: The workers' log of each trial.
LOG_DIR = RESULTS_DIR / "failures"
#: The workers of about fifty trials are connected to the shared server.
SHARED_SERVER_CONFIG = f"{DURABLE_CONFIG}max_connections = 800\n"
#: Seconds between the starts of two trials. Each needs about as much CPU time, so two cores are half idle.
STAGGER_SECONDS = 9
#: Seconds of each sample of the machine's CPU utilisation.
SAMPLE_SECONDS = 30

type Result = dict[str, Any]


def measure(
    harness: Harness, chosen: Sequence[Contestant], *, watch: int, failures_each: int
) -> list[Result]:
    """Run the trials of the chosen contestants; one that can't be carried out is noted."""
    planned = plan_trials(chosen, failures_each)
    if not planned:
        return []
    shutil.rmtree(LOG_DIR, ignore_errors=True)
    LOG_DIR.mkdir(parents=True)
    with PostgresServer(SHARED_SERVER_CONFIG) as server, ThreadPoolExecutor(len(planned)) as pool:
        runner = TrialRunner(harness_for_server(server, harness), server, max(watch, MIN_WATCH_SECONDS))
        try:
            futures = [
                pool.submit(runner.run, setup, scenario, delay=position * STAGGER_SECONDS)
                for position, (setup, scenario) in enumerate(planned)
            ]
            samples = sample_cpu_until_done(futures)
        finally:
            runner.cancelled.set()
    results = [future.result() for future in futures]
    slowest_start = max(result.get("startup", 0) for result in results)
    harness.add_note(
        f"During the trials, the CPUs were {sum(samples) / len(samples):.0%} busy on average, and "
        f"{max(samples):.0%} in the busiest {SAMPLE_SECONDS} s. "
        f"Workers took up to {slowest_start:.0f} s to start."
    )
    return results


def plan_trials(chosen: Sequence[Contestant], failures_each: int) -> list[tuple[Setup, Scenario]]:
    """Return the trials in the order of their starts, with those first that are likely to last longest.

    If each setup meets only some of the failures, the setups get different ones.
    """
    names = {contestant.name for contestant in chosen}
    setups = [setup for setup in SETUPS if setup.queue in names]
    trials = [
        (setup, SCENARIOS[(position + turn) % len(SCENARIOS)])
        for turn in range(min(failures_each, len(SCENARIOS)))
        for position, setup in enumerate(setups)
    ]
    return sorted(trials, key=lambda trial: (trial[1] is not FREEZE, trial[1] is ROLLBACK, trial[0].reliable))


def harness_for_server(server: PostgresServer, harness: Harness) -> Harness:
    """Return a copy of the harness that creates its databases on `server`."""
    return replace(harness, databases=PostgresDatabases(server.url("")), concurrency=CONCURRENCY)


@dataclass(slots=True)
class TrialRunner:
    """Runs trials from many threads."""

    harness: Harness
    shared_server: PostgresServer
    watch: int
    cancelled: threading.Event = field(default_factory=threading.Event)
    preparing: threading.Lock = field(default_factory=threading.Lock)

    def run(self, setup: Setup, scenario: Scenario, *, delay: float) -> Result:
        """Run a trial after `delay` seconds, and return its observations or its error."""
        self.cancelled.wait(delay)
        title = f"{setup.name}, {scenario.name}"
        result: Result = {"setup": setup.name, "failure": scenario.name}
        result |= {"watch": self.watch, "timer": setup.timer}
        try:
            result |= self._prepare_and_run(setup, scenario, title)
        except Exception as error:
            if self.cancelled.is_set():
                raise
            result["error"] = type(error).__name__
            self.harness.add_note(f"{title}, could not be measured: {summarize_error(error)}")
        print_progress(f"  {title}: {verdict(result)}")
        return result

    def _prepare_and_run(self, setup: Setup, scenario: Scenario, title: str) -> Result:
        log = LOG_DIR / f"{re.sub(r'\W+', '-', title).strip('-')}.log"
        with ExitStack() as stack:
            with self.preparing:
                if self.cancelled.is_set():
                    raise CancelledError
                harness, server = self.harness, self.shared_server
                if scenario.stops_server:
                    server = stack.enter_context(PostgresServer(DURABLE_CONFIG))
                    harness = harness_for_server(server, harness)
                trial = stack.enter_context(
                    open_trial(harness, server, setup, watch=self.watch, cancelled=self.cancelled, log=log)
                )
                startup = scenario.prepare(trial)
            return {"startup": round(startup, 1)} | scenario.run(trial)


def sample_cpu_until_done(futures: Sequence[Future[Result]]) -> list[float]:
    """Wait for all trials; return the machine's CPU utilisation in each period meanwhile."""
    samples: list[float] = []
    pending = set(futures)
    while pending:
        busy_before, total_before = cpu.machine_ticks()
        pending = wait(pending, timeout=SAMPLE_SECONDS).not_done
        busy, total = cpu.machine_ticks()
        if pending or not samples:  # the last period is incomplete
            samples.append((busy - busy_before) / max(total - total_before, 1))
    return samples


def render_section(results: Sequence[Result]) -> str:
    """Render the table, its legend, and the list of shortened timers."""
    if not results:
        return ""
    cells = {(result["setup"], result["failure"]): verdict(result) for result in results}
    measured = {result["setup"] for result in results}
    rows = [
        (setup.name, *(cells.get((setup.name, scenario.name), "–") for scenario in SCENARIOS))
        for setup in SETUPS
        if setup.name in measured
    ]
    head = ("three jobs", *(scenario.name for scenario in SCENARIOS))
    watch = results[0]["watch"]
    legend = (
        "Each cell is one trial, in which each job adds one database row.\n"
        f"A freeze lasts {watch} s, and *stuck* and *lost* jobs were watched for as long.\n"
        f"A worker that exits is restarted {RESTART_SECONDS} s later on the same host, "
        "which our take-over relies on.\n"
        "Times run from the start of the failure to that of the last repeat."
    )
    timers = (
        "A bare name has the queue's defaults, and *atomic* also uses `raise_if_stopped()` and "
        "`--processes 1`.\n"
        "*Reliable* follows each queue's docs, with shortened timers: "
        f"django-ox's lease is {LONG_LEASE} s (default: 300).\n"
        "procrastinate rescues stalled jobs every minute (its docs: every ten), "
        "and aborts jobs 25 s into a deploy (default: never).\n"
        f"Celery redelivers after {VISIBILITY_TIMEOUT} s (default: an hour), "
        "checks every 10 s (default: 100), and retries within 60 s (default: 600)."
    )
    return "\n\n".join([markdown_table(head, rows).replace("---:", "---"), legend, timers])
