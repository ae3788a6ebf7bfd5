"""`--sqlite`: django_backwave on one SQLite file, set up as its documentation says.

The drain is timed as everywhere, with one worker. Then four workers run while four clients enqueue one by
one: every client must come to its end, every job must run, and nobody may say "database is locked".
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

from benchmarks.contestants import BACKWAVE
from benchmarks.environment import print_progress, summarize_error
from benchmarks.figures import format_rate, markdown_table
from benchmarks.harness import Harness, Sandbox, wait_for
from benchmarks.measures import drain

CONTESTANT = replace(BACKWAVE, name="django_backwave on SQLite", service="sqlite")
WORKERS, CLIENTS = 4, 4
LOCKED_MESSAGE = "database is locked"
#: Seconds until a job that was enqueued must have run.
RUN_TIMEOUT = 300.0


def measure(harness: Harness, *, jobs: int, enqueued: int, rounds: int) -> list[dict[str, Any]]:
    """Drain, and then work and enqueue from many processes at once; `enqueued` is for each client."""
    results = []
    for turn in range(rounds):
        result = {"case": "drain", **drain.try_run(harness, CONTESTANT, 1, jobs)}
        results.append(result)
        print_progress(f"  round {turn + 1}: drain: {format_rate(result.get('rate'))} jobs/s")
    try:
        results.append(measure_contention(harness, enqueued))
    except Exception as error:
        harness.add_note(f"SQLite with {WORKERS} workers failed: {summarize_error(error)}")
    return results


def measure_contention(harness: Harness, enqueued: int) -> dict[str, Any]:
    """Run workers and clients concurrently on one file, and count the lock errors."""
    with harness.sandbox(CONTESTANT) as sandbox:
        # All clients use the same job numbers, so only the total number of runs is checked.
        timestamps = sandbox.create_timestamps(enqueued)
        timestamps.open_gate()
        with sandbox.run_workers(WORKERS) as running, ThreadPoolExecutor(CLIENTS) as pool:
            failures = [
                error for error in pool.map(lambda _: try_enqueue(sandbox, enqueued), range(CLIENTS)) if error
            ]
            done = wait_for(lambda: timestamps.run_count() >= enqueued * CLIENTS, RUN_TIMEOUT, running)
            log = sandbox.read_log()
        output = "\n".join([*failures, log])
        if failures or LOCKED_MESSAGE in output:
            harness.add_note(f"SQLite with {WORKERS} workers: {output[-600:]}")
        result = {
            "case": "together",
            "locked": output.count(LOCKED_MESSAGE),
            "failed clients": len(failures),
            "missing": 0 if done else enqueued * CLIENTS - timestamps.run_count(),
        }
    summary = f"{result['locked']} × {LOCKED_MESSAGE!r}, {len(failures)} clients failed"
    print_progress(f"  {WORKERS} workers, {CLIENTS} clients: {summary}")
    return result


def try_enqueue(sandbox: Sandbox, enqueued: int) -> str | None:
    """Enqueue from one subprocess. Return its error message, or None on success."""
    try:
        sandbox.run_client("enqueue_each", enqueued)
    except RuntimeError as error:
        return str(error)
    return None


def render_section(results: Sequence[dict[str, Any]]) -> str:
    """Render the results as a Markdown table."""
    rates = drain.medians([result for result in results if result["case"] == "drain"])
    rows = [("drain with one worker, jobs/s", format_rate(rates.get((CONTESTANT.name, 1))))]
    for result in results:
        if result["case"] == "together":
            rows += [
                (f"{WORKERS} workers and {CLIENTS} clients: {what}", str(result[what]))
                for what in FAILURE_KEYS
            ]
    return markdown_table(("SQLite", "measured"), rows)


FAILURE_KEYS = ("locked", "failed clients", "missing")
