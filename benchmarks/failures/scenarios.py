"""The failure scenarios, which are the columns of the `--failures` table."""

from __future__ import annotations

import signal
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from benchmarks.failures.journal import END, JOB_NUMBERS, LONG_SECONDS, START
from benchmarks.failures.process_manager import signal_with_children
from benchmarks.failures.trial import Trial
from benchmarks.failures.verdict import all_succeeded
from benchmarks.harness import PREPARE_TIMEOUT

#: Seconds between a deploy's SIGTERM and its SIGKILL, as in Kubernetes.
GRACE_SECONDS = 30
#: Seconds for which the jobs run before the failure begins.
LEAD_SECONDS = 3
#: Seconds to wait for workers to record their results, or to run a job that they shouldn't.
SETTLE_SECONDS = 15
#: The minimum observation time, which lets the first run of the long job finish.
MIN_WATCH_SECONDS = LONG_SECONDS + SETTLE_SECONDS

type Observation = dict[str, Any]


def start_jobs(trial: Trial) -> float:
    """Get all jobs running; return the seconds that the workers needed for that."""
    trial.sandbox.run_client("enqueue_each", len(JOB_NUMBERS), timeout=PREPARE_TIMEOUT)
    return trial.start_workers(lambda: trial.journal.recorded_for_all_jobs(START))


def roll_back_jobs(trial: Trial) -> float:
    """Enqueue the jobs in a transaction that rolls back; return the seconds until the control job had run."""
    trial.begin_failure()
    trial.sandbox.run_client("enqueue_and_roll_back", len(JOB_NUMBERS), timeout=PREPARE_TIMEOUT)
    return trial.start_workers(trial.control_job_has_ended)


def watch_rollback(trial: Trial) -> Observation:
    """Give the jobs, which shouldn't exist, the time to run."""
    trial.sleep(SETTLE_SECONDS)
    return trial.observe() | {"rolled_back": True}


def kill_workers(trial: Trial) -> Observation:
    """Kill the workers with all their children."""
    _begin_failure(trial)
    trial.manager.kill_all()
    return _watch_jobs(trial)


def simulate_deploy(trial: Trial) -> Observation:
    """Ask the workers to stop, and kill those that still run after the grace period."""
    _begin_failure(trial)
    old_workers = list(trial.manager.processes)
    for process in old_workers:
        process.terminate()
    trial.sleep(GRACE_SECONDS)
    signal_with_children(old_workers, signal.SIGKILL)
    return _watch_jobs(trial)


def freeze_workers(trial: Trial) -> Observation:
    """Freeze the workers for the observation period while healthy ones run, and then resume them."""
    _begin_failure(trial)
    frozen = list(trial.manager.processes)
    signal_with_children(frozen, signal.SIGSTOP)
    trial.manager.start(trial.setup.workers)
    trial.sleep(trial.watch)
    thawed = round(trial.elapsed(), 1)
    signal_with_children(frozen, signal.SIGCONT)
    trial.sleep(2 * SETTLE_SECONDS)
    return _final_observation(trial) | {"thawed": thawed}


def simulate_outage(trial: Trial, seconds: int) -> Observation:
    """Stop the trial's database server, and restart it after `seconds`."""
    _begin_failure(trial)
    trial.server.stop()
    try:
        trial.sleep(seconds - trial.elapsed())
    finally:
        trial.server.start()
    restarted = round(trial.elapsed(), 1)
    return _watch_jobs(trial) | {"restarted": restarted}


def _begin_failure(trial: Trial) -> None:
    trial.sleep(LEAD_SECONDS)
    if trial.manager.exit_codes or any(len(trial.journal.timestamps(START, job)) != 1 for job in JOB_NUMBERS):
        raise RuntimeError(
            f"A worker exited, or a job restarted, before the failure.\n{trial.sandbox.read_log()}"
        )
    trial.begin_failure()


def _watch_jobs(trial: Trial) -> Observation:
    """Wait until all jobs have succeeded, or until the watch is over."""
    trial.sleep(LONG_SECONDS - trial.elapsed())
    while (remaining := trial.watch - trial.elapsed()) > 0:
        trial.sleep(min(SETTLE_SECONDS, remaining))
        # An observation starts a process, so the journal is asked first.
        if trial.journal.recorded_for_all_jobs(END) and all_succeeded(observation := trial.observe()):
            return observation
    return _final_observation(trial)


def _final_observation(trial: Trial) -> Observation:
    """Observe the jobs. If any is unfinished, also check that it doesn't just lack a worker."""
    observation = trial.observe()
    if not all_succeeded(observation):
        observation["takes_new_jobs"] = trial.takes_new_jobs()
    return observation


@dataclass(frozen=True, slots=True)
class Scenario:
    """One failure. Trials take turns at `prepare`, which costs CPU time, while `run` mostly waits."""

    name: str
    prepare: Callable[[Trial], float]
    run: Callable[[Trial], Observation]
    stops_server: bool = False


ROLLBACK = Scenario("rollback", roll_back_jobs, watch_rollback)
FREEZE = Scenario("freeze", start_jobs, freeze_workers)
SCENARIOS = (
    ROLLBACK,
    Scenario("`kill -9`", start_jobs, kill_workers),
    Scenario("deploy", start_jobs, simulate_deploy),
    FREEZE,
    Scenario("outage, 10 s", start_jobs, partial(simulate_outage, seconds=10), stops_server=True),
    Scenario("outage, 75 s", start_jobs, partial(simulate_outage, seconds=75), stops_server=True),
)
