"""`--enqueue`: how many jobs a client enqueues per second, one by one and in bulk.

Each figure is of one client process and one connection, on an empty table. The clock starts after 50 jobs
that are not counted, for the one by one; the bulk is the first call of its process, as it would be in a
script.

One by one, django_backwave and django-tasks-db are close, so they run next to each other for more rounds.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from benchmarks import costs
from benchmarks.contestants import BACKWAVE, BY_NAME, Contestant
from benchmarks.environment import print_progress, summarize_error
from benchmarks.figures import format_rate, markdown_table, median
from benchmarks.harness import Harness

ONE_BY_ONE, BULK = "one by one", "bulk"
RIVAL = BY_NAME["django-tasks-db"]


def measure(
    harness: Harness, contestants: Sequence[Contestant], *, singly: int, bulk: int, rounds: int, paired: int
) -> list[dict[str, Any]]:
    """Time single and bulk enqueues. Our single enqueues and RIVAL's run ``paired`` rounds."""
    results = []
    for way, action, jobs, pair in (
        (ONE_BY_ONE, "time_enqueues", singly, (BACKWAVE, RIVAL)),
        (BULK, "enqueue_bulk", bulk, ()),
    ):
        for turn, lineup in enumerate(costs.plan_rounds(contestants, pair, rounds, paired)):
            for contestant in lineup:
                result = try_run(harness, contestant, way, action, jobs)
                results.append({**result, "round": turn})
                print_progress(
                    f"  round {turn + 1}: {contestant.name}, {way}: {format_rate(result['rate'])} jobs/s"
                )
    return results


def try_run(harness: Harness, contestant: Contestant, way: str, action: str, jobs: int) -> dict[str, Any]:
    """Run once. The rate is None if the action is unsupported or fails. Failures are noted."""
    seconds = None
    try:
        with harness.sandbox(contestant) as sandbox:
            seconds = sandbox.run_client(action, jobs)
    except Exception as error:
        harness.add_note(f"{contestant.name}, enqueue {way}, failed: {summarize_error(error)}")
    return {
        "contestant": contestant.name,
        "way": way,
        "jobs": jobs,
        "rate": jobs / seconds if seconds else None,
    }


def medians(results: Sequence[dict[str, Any]]) -> dict[tuple[str, str], float | None]:
    """Return the median rate for each contestant and way."""
    groups: dict[tuple[str, str], list[float | None]] = {}
    for result in results:
        groups.setdefault((result["contestant"], result["way"]), []).append(result["rate"])
    return {group: median(values) for group, values in groups.items()}


def render_section(results: Sequence[dict[str, Any]]) -> str:
    """Render the results as a Markdown table."""
    found = medians(results)
    names = dict.fromkeys(result["contestant"] for result in results)
    rows = [
        (name, format_rate(found.get((name, ONE_BY_ONE))), format_rate(found.get((name, BULK))))
        for name in names
    ]
    rates = markdown_table(("contestant", "one by one, jobs/s", "bulk, jobs/s"), rows)
    runs = [{**result, "case": result["contestant"]} for result in results if result["way"] == ONE_BY_ONE]
    shares = costs.ratios_by_round(runs, BACKWAVE.name, RIVAL.name, costs.wall_clock_rate)
    return rates + costs.render_rate_ratios(RIVAL.name, {ONE_BY_ONE: shares})
