"""Bar charts as SVG. Widths are percentages, so the text keeps its size in a narrow window."""

import html
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import NamedTuple

from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString

from django_backwave.admin.common.display import format_average
from django_backwave.base.durations import MAX_SHOWN_SECONDS, format_duration

#: The margin above the bars.
TOP_MARGIN_PIXELS = 10

#: The height of a bar that reaches the top of the scale.
HEIGHT_PIXELS = 100

#: The units of a duration axis, in seconds, each with its largest maximum. Longer durations count in days.
DURATION_UNITS = ((0.001, 1000), (1, 60), (60, 60), (3600, 16))
DAY_SECONDS = 86400


class TimeAxis(NamedTuple):
    """A chart's horizontal axis. ``labels`` names each bar, and ``ticks`` maps bar indexes to axis labels."""

    labels: Sequence[str]
    ticks: Mapping[int, str]


def count_chart(counts: Sequence[int], axis: TimeAxis, *, tone: str, aria_label: str) -> SafeString:
    """Draw a bar for each count above zero."""
    most = _round_up_axis_max(max(counts))
    tooltips = [f"{label}: {value:,}" for label, value in zip(axis.labels, counts, strict=True)]
    bars = _render_bars([value or None for value in counts], tooltips, scale=HEIGHT_PIXELS / most)
    return _render_chart(bars, axis, most, _abbreviate_number, tone=tone, aria_label=aria_label)


def duration_chart(seconds: Sequence[float | None], axis: TimeAxis, *, aria_label: str) -> SafeString:
    """Draw a bar for each duration. Zero gets a low bar, and None leaves a gap."""
    # A wrong clock or a manual edit can leave negative or infinite sums.
    values = [each and max(0.0, min(MAX_SHOWN_SECONDS, each)) for each in seconds]
    most = _round_up_duration(max(each or 0 for each in values))
    tooltips = [f"{label}: {format_average(each)}" for label, each in zip(axis.labels, values, strict=True)]
    bars = _render_bars(values, tooltips, scale=HEIGHT_PIXELS / most)
    return _render_chart(bars, axis, most, format_duration, tone="time", aria_label=aria_label)


def _render_chart(
    bars: str,
    axis: TimeAxis,
    top_value: float,
    format_value: Callable[[float], str],
    *,
    tone: str,
    aria_label: str,
) -> SafeString:
    grid = format_html_join(
        "",
        '<line x2="100%" y1="{0}" y2="{0}"/><text x="-6" y="{0}" dy="4" text-anchor="end">{1}</text>',
        (
            (TOP_MARGIN_PIXELS + HEIGHT_PIXELS * (1 - part), format_value(top_value * part) if part else 0)
            for part in (0, 0.5, 1)
        ),
    )
    ticks = format_html_join(
        "",
        '<line x1="{0}" x2="{0}" y1="{1}" y2="{2}"/>'
        '<text x="{0}" y="{2}" dy="12" text-anchor="middle">{3}</text>',
        (
            (f"{step / len(axis.labels):.2%}", TOP_MARGIN_PIXELS, TOP_MARGIN_PIXELS + HEIGHT_PIXELS + 4, text)
            for step, text in axis.ticks.items()
        ),
    )
    return format_html(
        '<svg class="bw-chart bw-{}" role="img" aria-label="{}">{}{}{}</svg>',
        tone,
        aria_label,
        grid,
        ticks,
        bars,
    )


def sparkline(values: Sequence[int], *, aria_label: str) -> SafeString:
    """Draw a chart that fits into a table's cell."""
    tooltips = [f"{value:,}" for value in values]
    bars = _render_bars(
        [value or None for value in values], tooltips, scale=22 / max(1, *values), baseline_y=23
    )
    return format_html('<svg class="bw-spark bw-bad" role="img" aria-label="{}">{}</svg>', aria_label, bars)


def _render_bars(
    values: Sequence[float | None],
    tooltips: Sequence[str],
    *,
    scale: float,
    baseline_y: int = TOP_MARGIN_PIXELS + HEIGHT_PIXELS,
) -> SafeString:
    width = f"{(0.8 if len(values) < 100 else 1.05) / len(values):.2%}"
    heights = {step: max(2, round(value * scale)) for step, value in enumerate(values) if value is not None}
    # format_html() would needlessly escape every number, which is slow for hundreds of bars.
    bars = "".join(
        f'<rect x="{step / len(values):.2%}" y="{baseline_y - height:d}" width="{width}" height="{height:d}">'
        f"<title>{html.escape(tooltips[step])}</title></rect>"
        for step, height in heights.items()
    )
    return SafeString(f'<g class="bw-bars">{bars}</g>')


def _round_up_duration(seconds: float) -> float:
    unit = next((unit for unit, most in DURATION_UNITS if seconds <= unit * most), DAY_SECONDS)
    return unit * _round_up_axis_max(seconds / unit)


def _round_up_axis_max(value: float) -> int:
    """Round the y-axis maximum up to a round, even number, so the label at half height is round too."""
    numbers = (first * 10**power for power in count() for first in (2, 3, 4, 6, 8, 10, 12, 16))
    return int(next(number for number in numbers if number >= value and number % 2 == 0))


def _abbreviate_number(value: float) -> str:
    for size, unit in ((1e6, "M"), (1e3, "k")):
        if value >= size:
            return f"{value / size:g}{unit}"
    return f"{value:g}"
