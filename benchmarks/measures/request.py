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
from benchmarks.contestants import BACKWAVE_WORKLOADS, BY_NAME, Contestant
from benchmarks.enqueue_cases import ORM_INSERT
from benchmarks.environment import summarize_error
from benchmarks.figures import format_rate, format_ratio, markdown_table
from benchmarks.harness import ENQUEUE_TIMEOUT, Harness
from benchmarks.measures import celery

RIVAL = BY_NAME["celery-redis"]


def measure(harness: Harness, contestants: Sequence[Contestant], *, rounds: int) -> list[dict[str, Any]]:
    """Measure all cases in turn, so many rounds; Celery if it is among the contestants."""
    try:
        with ExitStack() as stack:
            brokered = stack.enter_context(harness.sandbox(RIVAL)).environment if RIVAL in contestants else {}
            sandbox = stack.enter_context(harness.sandbox(BACKWAVE_WORKLOADS, **celery.ENVIRONMENT))
            environment = sandbox.environment | {
                name: brokered[name] for name in ("BENCH_BROKER_URL", "BENCH_NAMESPACE") if brokered
            }
            if sandbox.server_pid:
                environment[cpu.SERVER_PID_ENV] = str(sandbox.server_pid)
            sandbox.vacuum_and_analyze()
            line = ["-m", "benchmarks.apps.request_client", str(rounds)]
            return json.loads(processes.run_python(line, environment, timeout=ENQUEUE_TIMEOUT))
    except Exception as error:
        harness.add_note(f"the client failed: {summarize_error(error)}")
        return []


def render_section(results: Sequence[costs.Result]) -> str:
    """Return the table."""
    rows = [
        (
            case,
            format_rate(costs.case_median(results, case, "rate")),
            *costs.cost_cells(results, case),
            format_ratio(costs.median_ratio(results, case, ORM_INSERT)),
        )
        for case in dict.fromkeys(result["case"] for result in results)
    ]
    return markdown_table(("one enqueue", "calls/s", *costs.COST_HEADERS, "CPU time, in ORM inserts"), rows)
