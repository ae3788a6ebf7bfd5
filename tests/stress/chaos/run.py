"""One run: workers and clients under faults, then peace, then the comparison."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass
from pathlib import Path

from tests.stress.chaos.run_database import RunDatabase, provide_database

#: Seconds after the last fault in which every job must have ended.
DRAIN_SECONDS = 90.0

#: The pooler's connections for each process of the first worker: too few for its slots and its own threads.
POOL = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What a run is made of."""

    database: str
    seconds: float
    seed: int
    workers: int = 3
    processes: int = 2
    clients: int = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What came of it: the figures as text, and what must not have been."""

    figures: str
    complaints: list[str]


def run(plan: Plan, folder: Path) -> Outcome:
    """Make a run in a folder; what every process said and wrote lies there afterwards."""
    with provide_database(
        plan.database, folder, plan.workers + plan.clients, pool=POOL * plan.processes
    ) as made:
        return _run(plan, made)


def _run(plan: Plan, made: RunDatabase) -> Outcome:
    # These import models, for which Django must know the settings that the stage has made.
    from tests.stress.chaos.checker import find_violations
    from tests.stress.chaos.evidence import collect_evidence
    from tests.stress.chaos.fault_injector import FaultInjector
    from tests.stress.chaos.models import Stock
    from tests.stress.chaos.process_fleet import Fleet
    from tests.stress.chaos.run_statistics import format_statistics

    Stock.objects.create()
    fleet = Fleet(made, workers=plan.workers, processes=plan.processes, clients=plan.clients, seed=plan.seed)
    with fleet:
        monkey = FaultInjector(fleet, plan.seed)
        try:
            monkey.run(plan.seconds)
            fleet.stop_clients()
            drained = _wait_for_all_jobs(fleet, made.folder)
            fleet.stop_workers()
        finally:
            fleet.write_logs(made.folder)
        evidence = collect_evidence(made.folder)
        evidence.ends = list(fleet.complaints())
        evidence.peaks = fleet.peaks
        stale = len(fleet.lines_with("action=attempt_ended", "outcome=stale"))
        told = format_statistics(evidence, faults=monkey.done, kills=monkey.kills, stale=stale)
    delays = sorted(monkey.watch.delays.items())
    went_on = "".join(f"\nwork went on within        {seconds:.1f} s {when}" for when, seconds in delays)
    return Outcome(
        figures=f"{told}{went_on}\ndrained after the faults   {drained:.1f} s",
        complaints=[
            *monkey.watch.complaints,
            *find_violations(evidence),
            *_check_jobs_were_enqueued(evidence.jobs),
        ],
    )


def _check_jobs_were_enqueued(jobs: list) -> list[str]:
    return [] if jobs else ["not one job was enqueued"]


def _wait_for_all_jobs(fleet, folder: Path) -> float:
    """Wait until every job has ended, or for as long as that may take; return the seconds.

    A job whose client has gone gets its event here. One that has an event gets none: that would wake it.
    """
    from django_backwave.core.states import TERMINAL
    from django_backwave.models import Event, Job
    from tests.stress.chaos.client import Client

    begin = time.monotonic()
    ended = [state.value for state in TERMINAL]
    client = Client(folder / "client-last.jsonl", "last")
    forgotten = Job.objects.filter(name="flow").exclude(state__in=ended)
    forgotten = forgotten.exclude(pk__in=Event.objects.values("job_id"))
    while Job.objects.exclude(state__in=ended).exists() and time.monotonic() - begin < DRAIN_SECONDS:
        fleet.tend()
        for job_id in list(forgotten.values_list("pk", flat=True)):
            client.transact([], [str(job_id)], commit=True)
        threading.Event().wait(0.1)
    return time.monotonic() - begin
