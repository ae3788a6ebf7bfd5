"""Numbers made of numbers: medians, percentiles, ratios, and how they are written. Pure."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence

#: The chance that the true median lies outside its spread, at most.
SIGNIFICANCE_LEVEL = 0.05


def median(values: Iterable[float | None]) -> float | None:
    """Return the median of those that were measured; None if none was."""
    known = [value for value in values if value is not None]
    return statistics.median(known) if known else None


def confidence_interval(values: Iterable[float | None]) -> tuple[float, float] | None:
    """Return the 95% confidence interval of the median; None for fewer than six values, which give none.

    Each value falls below the true median as a coin falls on heads. So the interval goes by ranks alone, and
    holds also where rounds have two levels of speed.
    """
    known = sorted(value for value in values if value is not None)
    found, tosses = None, 0
    for rank, (low, high) in enumerate(zip(known, reversed(known), strict=True)):
        tosses += math.comb(len(known), rank)
        if 2 * tosses / 2 ** len(known) > SIGNIFICANCE_LEVEL:
            break
        found = low, high
    return found


def percentile(values: Sequence[float], share: float) -> float:
    """Return the smallest value that at least `share` (0 to 1) of the values do not exceed."""
    if not values:
        raise ValueError("There is no percentile of nothing.")
    ordered = sorted(values)
    return ordered[max(0, -(-len(ordered) * share // 1).__int__() - 1)]


def ratio(value: float | None, base: float | None) -> float | None:
    """Return value / base; None where one is missing or the base is nothing."""
    return value / base if value is not None and base else None


def format_rate(value: float | None) -> str:
    """Write jobs per second."""
    return "–" if value is None else f"{value:,.0f}"


def format_number(value: float | None, unit: str = "", digits: int = 1) -> str:
    """Write a number with its unit."""
    return "–" if value is None else f"{value:,.{digits}f}{unit}"


def format_ratio(value: float | None) -> str:
    """Write a ratio."""
    return "–" if value is None else f"{value:.2f} ×"


def format_ratio_with_interval(ratios: Sequence[float | None]) -> str:
    """Write the median of ratios, and its spread if there are enough of them."""
    found = confidence_interval(ratios)
    return format_ratio(median(ratios)) + (f" ({found[0]:.2f} … {found[1]:.2f})" if found else "")


def markdown_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table; all columns but the first are aligned to the right."""
    lines = [head, ["---", *["---:"] * (len(head) - 1)], *rows]
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)
