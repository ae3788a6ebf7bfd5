"""`--memory`: what one worker process of django_backwave holds in memory, and whether it grows.

One worker drains jobs on PostgreSQL, and its resident set is read twice a second: the peak when 100,000
jobs have run, and how much more than after the first tenth it holds at the end. The peaks of the others
stand in the table of `--drain`, over fewer jobs; there, the pages that forked processes share are counted
for each of them. The mapped timestamp file, 8 bytes a job, is the harness's and does not count.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from benchmarks.environment import print_progress
from benchmarks.figures import format_number, markdown_table, median
from benchmarks.harness import Harness
from benchmarks.measures.drain import open_gate
from benchmarks.measures.large_tables import seeder_on_new_database

#: Jobs after which the peak is read.
PEAK_AFTER_JOBS = 100_000
#: The fractions of the run at which the warm-up ends and the final phase begins.
WARM_UP_FRACTION, END_FRACTION = 0.1, 0.9
#: The sampling interval and the run's timeout, in seconds.
SAMPLE_SECONDS, RUN_TIMEOUT = 0.5, 1800.0


def measure(harness: Harness, *, jobs: int) -> list[dict[str, Any]]:
    """Drain the jobs with one worker while sampling its memory."""
    with seeder_on_new_database(harness) as seeder:
        seeder.add_ready(jobs)
        seeder.sandbox.vacuum_and_analyze()
        timestamps = seeder.sandbox.create_timestamps(jobs)
        with seeder.sandbox.run_workers(1) as running:
            open_gate(harness, seeder.sandbox, timestamps, running, 1)
            samples: list[tuple[int, float, float]] = []
            deadline = time.monotonic() + RUN_TIMEOUT
            while not samples or (samples[-1][0] < jobs and time.monotonic() < deadline):
                time.sleep(SAMPLE_SECONDS)
                running.raise_if_dead()
                samples.append((timestamps.run_count(), *running.memory_usage(timestamps.path)[0]))
    done = min(samples[-1][0], jobs)
    if done < jobs:
        harness.add_note(f"Only {done:,} of {jobs:,} jobs ran in {RUN_TIMEOUT:.0f} s")
    result = summarize_samples(samples) | {"jobs": done}
    print_progress(
        f"  peak {result['peak']:.1f} MB, growth {format_growth(result['growth'])} over {done:,} jobs"
    )
    return [result]


def summarize_samples(samples: Sequence[tuple[int, float, float]]) -> dict[str, Any]:
    """Return the peak and growth, from chronological samples of (jobs done, peak MB, current MB).

    The growth is None if the run was too short for a sample just after the warm-up.
    """
    total = samples[-1][0]
    early = [peak for done, peak, _ in samples if done <= PEAK_AFTER_JOBS] or [samples[0][1]]
    warm = median(
        now for done, _, now in samples if WARM_UP_FRACTION * total <= done <= 2 * WARM_UP_FRACTION * total
    )
    end = median(now for done, _, now in samples if done >= END_FRACTION * total)
    return {
        "peak": max(early),
        "growth": end / warm - 1 if warm and end else None,
        "samples": [list(sample) for sample in samples],
    }


def format_growth(growth: float | None) -> str:
    """Format the growth."""
    return "–" if growth is None else f"{growth:+.1%}"


def render_section(results: Sequence[dict[str, Any]]) -> str:
    """Render the results as a Markdown table."""
    rows = [
        (f"{result['jobs']:,}", format_number(result["peak"]), format_growth(result["growth"]))
        for result in results
    ]
    return markdown_table(
        ("jobs", f"peak up to {PEAK_AFTER_JOBS:,}, MB", "growth after the first tenth"), rows
    )
