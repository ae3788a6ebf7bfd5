"""`--connections`: how many connections to PostgreSQL one worker holds, during a burst of jobs and after it.

The jobs are enqueued beforehand. Busy is the most that the server lists while they run. Idle is the median of
ten seconds that begin twenty seconds after the last job.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from benchmarks.contestants import BACKWAVE, WORKLOADS, Contestant
from benchmarks.environment import briefly, say
from benchmarks.figures import median, number, table
from benchmarks.measures.arrivals import with_defaults
from benchmarks.measures.shards import OTHERS
from benchmarks.site import Site, wait_for

#: Seconds for the burst, until the idle worker is watched, for which it is watched, and between two looks.
BURST, CALM, WATCHED, STEP = 300.0, 20.0, 10.0, 0.5


def measure(site: Site, contestants: Sequence[Contestant], *, jobs: int) -> list[dict[str, Any]]:
    """Give each contestant jobs that only wait, and django_backwave also jobs that query."""
    cases = {each.name: with_defaults(each) for each in contestants}
    if BACKWAVE in contestants:
        for name, job in ((BACKWAVE.name, "busy"), (f"{BACKWAVE.name}, with handlers that query", "plain")):
            cases[name] = replace(WORKLOADS, environment={**WORKLOADS.environment, "BENCH_JOB": job})
    results = []
    for name, contestant in cases.items():
        try:
            results.append({"case": name} | run(site, contestant, jobs))
            say(f"  {name}: {results[-1]['busy']} busy, {results[-1]['idle']:g} idle")
        except Exception as error:
            site.note(f"{name} failed: {briefly(error)}")
    return results


def run(site: Site, contestant: Contestant, jobs: int) -> dict[str, Any]:
    """Count one worker's connections."""
    with site.place(contestant) as place, place.connection() as link:
        stamps = place.stamps(jobs)
        place.client("fill", jobs)
        stamps.open()
        busy, idle = [], []

        def look(counts: list[int]) -> bool:
            counts.append(link.execute(OTHERS).fetchone()[0])
            return stamps.all_ran()

        with place.workers(1) as running:
            if not wait_for(lambda: look(busy), BURST, running):
                raise TimeoutError(f"{stamps.done()} of {jobs} jobs ran in {BURST:.0f} s.")
            time.sleep(CALM)
            for _ in range(round(WATCHED / STEP)):
                look(idle)
                time.sleep(STEP)
            running.raise_if_dead()
    return {"busy": max(busy), "idle": median(idle)}


def section(results: Sequence[dict[str, Any]]) -> str:
    """Return the table."""
    rows = [(each["case"], str(each["busy"]), number(each["idle"], digits=0)) for each in results]
    return table(("connections of one worker", "busy", "idle"), rows)
