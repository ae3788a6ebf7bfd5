"""Statistics and number formatting for the report."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence

#: The maximum probability that the true median lies outside the confidence interval.
SIGNIFICANCE_LEVEL = 0.05


def median(values: Iterable[float | None]) -> float | None:
    """Return the median, ignoring None. Return None if there are no values."""
    known = [value for value in values if value is not None]
    return statistics.median(known) if known else None


def confidence_interval(values: Iterable[float | None]) -> tuple[float, float] | None:
    """Return the 95% confidence interval of the median; None for fewer than six values, which give none.

    Each value is below the true median with probability 1/2. The interval therefore depends only on ranks,
    and is valid even if the rounds' speeds are bimodal.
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
    """Return value / base, or None if either is missing or the base is zero."""
    return value / base if value is not None and base else None


def format_rate(value: float | None) -> str:
    """Format jobs per second."""
    return "–" if value is None else f"{value:,.{1 if 0 < value < 1 else 0}f}"


def format_number(value: float | None, unit: str = "", digits: int = 1) -> str:
    """Format a number with its unit."""
    return "–" if value is None else f"{value:,.{digits}f}{unit}"


def format_ratio(value: float | None) -> str:
    """Format a ratio."""
    return "–" if value is None else f"{value:.2f} ×"


def format_ratio_with_interval(ratios: Sequence[float | None]) -> str:
    """Format the median ratio, with its confidence interval if there are enough values."""
    found = confidence_interval(ratios)
    return format_ratio(median(ratios)) + (f" ({found[0]:.2f} … {found[1]:.2f})" if found else "")


def markdown_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table; all columns but the first are aligned to the right."""
    lines = [head, ["---", *["---:"] * (len(head) - 1)], *rows]
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)
