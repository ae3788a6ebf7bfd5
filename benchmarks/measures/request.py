"""`--request`: what one enqueue costs inside the open transaction of a request.

In each round, one client process makes fifty calls of each kind, with one transaction per kind. The baseline
is an ORM insert of the same row. The CPU time covers client and server. It includes `using(…)` and a fiftieth
of the commit, so deferred work counts. Celery's `delay()` runs in the same process, on backwave:// and on
Redis, whose own CPU time isn't counted. Statements are counted afterwards through a proxy, without BEGIN and
COMMIT.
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
    """Measure every case in each round, including Celery on Redis if it was chosen."""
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
        harness.add_note(f"The client failed: {summarize_error(error)}")
        return []


def render_section(results: Sequence[costs.Result]) -> str:
    """Render the results as a Markdown table."""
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
