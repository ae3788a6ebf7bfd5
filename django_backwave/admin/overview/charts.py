"""Bar charts as SVG. Widths are percentages, so the text keeps its size in a narrow window."""

import html
from collections.abc import Mapping, Sequence
from itertools import count

from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString

#: The margin above the bars.
TOP_MARGIN_PIXELS = 10

#: The height of a bar that reaches the top of the scale.
HEIGHT_PIXELS = 100


def bar_chart(
    values: Sequence[int], labels: Sequence[str], ticks: Mapping[int, str], *, tone: str, aria_label: str
) -> SafeString:
    """Draw a bar for each value, with its label as a tooltip. ``ticks`` maps bar indexes to axis labels."""
    most = _round_up_axis_max(max(values))
    grid = format_html_join(
        "",
        '<line x2="100%" y1="{0}" y2="{0}"/><text x="-6" y="{0}" dy="4" text-anchor="end">{1}</text>',
        (
            (TOP_MARGIN_PIXELS + HEIGHT_PIXELS * (1 - part), _abbreviate_number(most * part))
            for part in (0, 0.5, 1)
        ),
    )
    axis = format_html_join(
        "",
        '<line x1="{0}" x2="{0}" y1="{1}" y2="{2}"/>'
        '<text x="{0}" y="{2}" dy="12" text-anchor="middle">{3}</text>',
        (
            (f"{step / len(values):.2%}", TOP_MARGIN_PIXELS, TOP_MARGIN_PIXELS + HEIGHT_PIXELS + 4, text)
            for step, text in ticks.items()
        ),
    )
    tooltips = [f"{label}: {value:,}" for label, value in zip(labels, values, strict=True)]
    bars = _render_bars(
        values, tooltips, scale=HEIGHT_PIXELS / most, baseline_y=TOP_MARGIN_PIXELS + HEIGHT_PIXELS
    )
    return format_html(
        '<svg class="bw-chart bw-{}" role="img" aria-label="{}">{}{}{}</svg>',
        tone,
        aria_label,
        grid,
        axis,
        bars,
    )


def sparkline(values: Sequence[int], *, aria_label: str) -> SafeString:
    """Draw a chart that fits into a table's cell."""
    bars = _render_bars(values, [f"{value:,}" for value in values], scale=22 / max(1, *values), baseline_y=23)
    return format_html('<svg class="bw-spark bw-bad" role="img" aria-label="{}">{}</svg>', aria_label, bars)


def _render_bars(
    values: Sequence[int], tooltips: Sequence[str], *, scale: float, baseline_y: int
) -> SafeString:
    width = f"{(0.8 if len(values) < 100 else 1.05) / len(values):.2%}"
    heights = {step: max(2, round(value * scale)) for step, value in enumerate(values) if value}
    # format_html() would needlessly escape every number, which is slow for hundreds of bars.
    bars = "".join(
        f'<rect x="{step / len(values):.2%}" y="{baseline_y - height:d}" width="{width}" height="{height:d}">'
        f"<title>{html.escape(tooltips[step])}</title></rect>"
        for step, height in heights.items()
    )
    return SafeString(f'<g class="bw-bars">{bars}</g>')


def _round_up_axis_max(value: int) -> int:
    """Round the y-axis maximum up to a round, even number, so the label at half height is round too."""
    numbers = (first * 10**power for power in count() for first in (2, 3, 4, 6, 8, 10, 12, 16))
    return int(next(number for number in numbers if number >= value and number % 2 == 0))


def _abbreviate_number(value: float) -> str:
    for size, unit in ((1e6, "M"), (1e3, "k")):
        if value >= size:
            return f"{value / size:g}{unit}"
    return f"{value:g}"
