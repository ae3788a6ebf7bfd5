"""`--runners`: what `process=True` costs: for each job, and for each runner.

Empty jobs are drained in threads and in runners, as `--features` does it. The client's CPU time is that
of the worker and its runners together. The gate opens when each slot has its runner, so no start is in it.

For the start, a worker runs one such job, alone on the machine, and its log tells the runner's time and size.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from benchmarks import costs
from benchmarks.figures import number, table
from benchmarks.measures import drain, floors
from benchmarks.site import START, Site

THREAD, RUNNER, STARTED = "empty jobs in threads", "empty jobs in runners", "start"

_LINE = re.compile(r"action=runner_started pid=\d+ seconds=([\d.]+) megabytes=(\d+)")


def measure(site: Site, *, empty: int, jobs: int, rounds: int) -> list[dict[str, Any]]:
    """Drain so many `empty` jobs in threads and `jobs` in runners, and start one runner, in each round."""
    cases = [
        floors.Case(THREAD, floors.worker("empty"), empty),
        floors.Case(RUNNER, replace(floors.worker("apart"), forks=True), jobs, THREAD),
    ]
    return [*floors.measure(site, cases, rounds=rounds), *(start(site) for _ in range(rounds))]


def start(site: Site) -> dict[str, Any]:
    """Return the seconds until a runner was ready, and its megabytes then."""
    with site.place(floors.worker("apart", **{drain.DEFAULT_LOG: "1"})) as place:
        place.stamps(1).open()
        place.client("fill", 1)
        with place.workers(1, "--drain") as running:
            running.wait(START)
        found = _LINE.search(place.log())
    if found is None:
        site.note("the worker logged no start of a runner")
        return {"case": STARTED}
    return {"case": STARTED, "seconds": float(found[1]), "megabytes": int(found[2])}


def more(results: Sequence[costs.Result]) -> float | None:
    """Return the milliseconds of CPU time that a job takes more in a runner than in a thread."""
    runner, thread = (costs.typical(results, case, "client") for case in (RUNNER, THREAD))
    return None if runner is None or thread is None else (runner - thread) / 1000


def section(results: Sequence[costs.Result]) -> str:
    """Return the tables of the jobs and of the start."""
    seconds, megabytes = (costs.typical(results, STARTED, key) for key in ("seconds", "megabytes"))
    row = ("one runner", number(seconds, digits=2), number(megabytes, digits=0))
    jobs = floors.section([result for result in results if result["case"] != STARTED])
    return f"{jobs}\n\n{table(('start', 'seconds until ready', 'memory, MB'), [row])}"
