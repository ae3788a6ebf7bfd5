"""`--request`: what one enqueue costs inside the open transaction of a request.

One client process makes fifty calls of one kind in a transaction, then fifty of the next kind, and so round
after round. The floor is Django's ORM with an insert of the same row. The time is the processor's, of client
and server; it includes `using(…)`, and a fiftieth of the commit, so that what is put off until then counts.
Celery's `delay()` takes its turn in the same process, on backwave:// and on Redis, whose time isn't counted.
Statements are counted afterwards, through a proxy, without BEGIN and COMMIT.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from benchmarks import costs, cpu, processes
from benchmarks.calls import ORM
from benchmarks.contestants import BY_NAME, WORKLOADS, Contestant
from benchmarks.environment import briefly
from benchmarks.figures import rate, table, times
from benchmarks.measures import celery
from benchmarks.site import FILL, Site

RIVAL = BY_NAME["celery-redis"]


def measure(site: Site, contestants: Sequence[Contestant], *, rounds: int) -> list[dict[str, Any]]:
    """Measure all cases in turn, so many rounds; Celery if it is among the contestants."""
    try:
        with ExitStack() as stack:
            brokered = stack.enter_context(site.place(RIVAL)).environment if RIVAL in contestants else {}
            place = stack.enter_context(site.place(WORKLOADS, **celery.ENVIRONMENT))
            environment = place.environment | {
                name: brokered[name] for name in ("BENCH_BROKER_URL", "BENCH_NAMESPACE") if brokered
            }
            if place.server:
                environment[cpu.SERVER] = str(place.server)
            place.settle_down()
            line = ["-m", "benchmarks.apps.request", str(rounds)]
            return json.loads(processes.run(line, environment, timeout=FILL))
    except Exception as error:
        site.note(f"the client failed: {briefly(error)}")
        return []


def section(results: Sequence[costs.Result]) -> str:
    """Return the table."""
    rows = [
        (
            case,
            rate(costs.typical(results, case, "rate")),
            *costs.cells(results, case),
            times(costs.beside(results, case, ORM)),
        )
        for case in dict.fromkeys(result["case"] for result in results)
    ]
    return table(("one enqueue", "calls/s", *costs.HEAD, "CPU time, in ORM inserts"), rows)
