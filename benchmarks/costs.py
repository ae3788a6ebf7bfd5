"""Medians, ratios and table cells that compare the cost of a job with a baseline.

Every result has a `case`. A timed run adds `round`, `rate`, and the µs of CPU time per job in `client` and
`server`. A run through the counting proxy adds the `statements` per job.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from benchmarks.contestants import BACKWAVE
from benchmarks.figures import format_number, format_ratio_with_interval, markdown_table, median, ratio

type Result = Mapping[str, Any]
type Metric = Callable[[Result], float | None]

COST_HEADERS = ("client, µs", "server, µs", "statements")


def total_cpu_time(result: Result) -> float | None:
    """Return the CPU time of client and server together; None unless both are known."""
    client, server = result.get("client"), result.get("server")
    return None if client is None or server is None else client + server


def wall_clock_rate(result: Result) -> float | None:
    """Return the jobs per second of wall-clock time."""
    return result.get("rate")


def plan_rounds[Who](
    everybody: Sequence[Who], pair: Sequence[Who], rounds: int, paired: int
) -> list[list[Who]]:
    """Return each round's participants in order. If both of ``pair`` take part, they get ``paired`` rounds.

    The two run back to back, so the machine's speed is similar for both. They alternate in going first,
    because leftover work from one run can slow the next.
    """
    pair = pair if all(one in everybody for one in pair) else ()
    others = [one for one in everybody if one not in pair]
    return [
        [*(reversed(pair) if turn % 2 else pair), *(others if turn < rounds else ())]
        for turn in range(max(rounds, paired) if pair else rounds)
    ]


def case_median(results: Sequence[Result], case: str, key: str) -> float | None:
    """Return the median of `key` over a case's results."""
    return median(result.get(key) for result in results if result["case"] == case)


def median_ratio(
    results: Sequence[Result], case: str, other: str, figure: Metric = total_cpu_time
) -> float | None:
    """Return a case's figure as a multiple of another's: the median of the ratios within each round."""
    return median(ratios_by_round(results, case, other, figure))


def ratios_by_round(
    results: Sequence[Result], case: str, other: str, figure: Metric = total_cpu_time
) -> list[float | None]:
    """Return a case's figure as a multiple of another's, for each round; None where one of them is missing.

    The machine's speed changes from round to round, and a ratio of medians would mix rounds.
    """
    mine, theirs = (
        {
            result["round"]: figure(result)
            for result in results
            if result["case"] == name and "round" in result
        }
        for name in (case, other)
    )
    return [ratio(value, theirs.get(turn)) for turn, value in mine.items()]


def render_rate_ratios(rival: str, columns: Mapping[str, Sequence[float | None]]) -> str:
    """Render our rate relative to a rival's as an additional table, or "" if there are no ratios."""
    if not any(map(any, columns.values())):
        return ""
    row = (f"{BACKWAVE.name}, of {rival}'s rate", *map(format_ratio_with_interval, columns.values()))
    return f"\n\n{markdown_table(('ratio', *columns), [row])}"


def cost_cells(results: Sequence[Result], case: str) -> tuple[str, str, str]:
    """Return a case's table cells for COST_HEADERS."""
    client, server, count = (case_median(results, case, key) for key in ("client", "server", "statements"))
    return format_number(client, digits=0), format_number(server, digits=0), format_statements(count)


def format_statements(value: float | None) -> str:
    """Format statements per job. Small values, which batching produces, get an extra digit."""
    return format_number(value, digits=3 if value and value < 0.1 else 2)
