"""`--consumer`: what a RabbitMQ message with one insert costs, beside a hand-written consumer.

That consumer uses pika, gives each message one `atomic()`, and doesn't recognise duplicates. Each run drains
a new durable classic queue into a new database, timed as in `--drain`. CPU time covers the consumer and the
database server, but not the broker. The cases alternate, and a ratio is the median of the rounds' ratios.
"Snapshot" means that another session keeps one open, as `pg_dump` does.

Each case has an extra run that counts its round trips to the database, including BEGIN and COMMIT.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any, NamedTuple

from benchmarks import costs
from benchmarks.contestants import BACKWAVE
from benchmarks.figures import format_rate, markdown_table
from benchmarks.harness import Harness
from benchmarks.measures import drain
from benchmarks.measures.loops import RATIO_HEADERS, ratio_cells
from benchmarks.measures.steps import try_run


class Case(NamedTuple):
    """A way to consume, and the name of the case to compare it with. A ``batch`` of 0 means by hand."""

    name: str
    batch: int
    baseline: str | None = None
    snapshot: bool = False


BY_HAND = "pika, atomic() for each message"
CASES = (
    Case(BY_HAND, 0),
    Case("backwave_consume", 1, BY_HAND),
    Case("backwave_consume, batch=100", 100, BY_HAND),
    Case(f"{BY_HAND}, snapshot", 0, snapshot=True),
    Case("backwave_consume, snapshot", 1, f"{BY_HAND}, snapshot", snapshot=True),
    Case("backwave_consume, batch=100, snapshot", 100, f"{BY_HAND}, snapshot", snapshot=True),
)


def measure(harness: Harness, broker_url: str, *, messages: int, rounds: int) -> list[dict[str, Any]]:
    """Time each case in each round, and then count its round trips."""

    def run(case: Case, *, counted: bool) -> dict[str, Any]:
        environment = {
            "BENCH_BROKER_URL": broker_url,
            "BENCH_BATCH": str(case.batch),
            "BENCH_SNAPSHOT": "1" * case.snapshot,
        }
        contestant = replace(
            BACKWAVE,
            app="consumer",
            worker=("-m", "benchmarks.apps.consumer"),
            unfinished_sql=None,
            environment={**BACKWAVE.environment, **environment},
        )
        result = asdict(drain.run_once(harness, contestant, 1, messages, counted=counted))
        return {key: result[key] for key in (("statements",) if counted else ("rate", "client", "server"))}

    timed = [
        {"round": turn} | try_run(harness, case.name, partial(run, case, counted=False))
        for turn in range(rounds)
        for case in (reversed(CASES) if turn % 2 else CASES)
    ]
    return timed + [try_run(harness, case.name, partial(run, case, counted=True)) for case in CASES]


def render_section(results: Sequence[costs.Result]) -> str:
    """Render the results as a Markdown table."""
    rows = [
        (
            case.name,
            format_rate(costs.case_median(results, case.name, "rate")),
            *costs.cost_cells(results, case.name),
            *ratio_cells(results, case.name, case.baseline),
        )
        for case in CASES
    ]
    return markdown_table(("consumer", "per second", *costs.COST_HEADERS, *RATIO_HEADERS), rows)
