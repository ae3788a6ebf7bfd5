"""The charts, by matplotlib in the contestants' environment: `python -m benchmarks.chart RAW FOLDER`."""

from __future__ import annotations

import io
import json
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib import pyplot
from matplotlib.axes import Axes
from matplotlib.ticker import FuncFormatter, NullFormatter

from benchmarks.chart_files import ALT_TEXTS, SIZE_CHART, SNAPSHOT_CHART
from benchmarks.figures import format_rate
from benchmarks.measures import large_tables

type Results = Sequence[Mapping[str, Any]]

FIGURE_SIZE = (7.2, 3.4)
# Placeholder colours. The final SVG replaces them with CSS variables, to follow the page's theme.
TEXT_COLOUR, MUTED_COLOUR, PRIMARY_COLOUR, SECONDARY_COLOUR = "#000001", "#000002", "#000003", "#000004"
CSS_COLOURS = {
    TEXT_COLOUR: "var(--ink)",
    MUTED_COLOUR: "var(--soft)",
    PRIMARY_COLOUR: "var(--main)",
    SECONDARY_COLOUR: "var(--other)",
}
STYLE = """
  .{name} {{
    --ink: var(--color-foreground-primary, #1c2024); --soft: var(--color-foreground-secondary, #5a6470);
    --main: var(--color-brand-primary, #2563c9); --other: var(--picture-bad, #c43838); }}
  @media (prefers-color-scheme: dark) {{
    .{name} {{
      --ink: var(--color-foreground-primary, #e4e7eb); --soft: var(--color-foreground-secondary, #a0a9b4);
      --main: var(--color-brand-primary, #6ea8fe); --other: var(--picture-bad, #f07a7a); }} }}
  .{name} * {{ stroke-linejoin: round; stroke-linecap: butt }}
"""


def main(raw: Path, folder: Path) -> None:
    """Draw the charts for which there are results."""
    results = json.loads(raw.read_text())["measures"].get("flat", {}).get("results", [])
    matplotlib.rcParams.update(
        {"svg.fonttype": "none", "svg.hashsalt": "benchmarks", "font.size": 10, "font.family": "sans-serif"}
    )
    sizes = [result for result in results if result["case"] in (large_tables.EMPTY, large_tables.BACKLOG)]
    folder.mkdir(parents=True, exist_ok=True)
    if sizes:
        write_chart(folder / SIZE_CHART, sizes, plot_rate_by_table_size)
    timed = [result for result in results if "over_time" in result]
    if timed:
        write_chart(folder / SNAPSHOT_CHART, timed, plot_rate_over_time)


def plot_rate_by_table_size(axes: Axes, results: Results) -> str:
    """Plot each run's rate by table size, with a line through the medians. Return a text description."""
    curve = large_tables.rates_by_table_size(results)
    rows = [due + finished for due, finished, _ in curve]
    rates = [value for _, _, value in curve]
    axes.plot(rows, rates, color=PRIMARY_COLOUR, marker="o", label="median")
    axes.scatter(
        [result["ready"] + result["finished"] for result in results],
        [result["rate"] for result in results],
        color=MUTED_COLOUR,
        s=10,
        zorder=3,
        label="each run",
    )
    axes.set_xscale("log")
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.0f}"))
    axes.xaxis.set_minor_formatter(NullFormatter())
    axes.set_xlabel("jobs in the table, due and finished")
    return "; ".join(f"{value:,.0f} jobs/s with {count:,}" for count, value in zip(rows, rates, strict=True))


def plot_rate_over_time(axes: Axes, results: Results) -> str:
    """Plot the rate over time, and return a text description."""
    for result, colour in zip(results, (PRIMARY_COLOUR, SECONDARY_COLOUR), strict=False):
        instants, rates = zip(*result["over_time"], strict=True)
        axes.plot(instants, rates, color=colour, label=result["case"])
    axes.set_xlabel("seconds of load")
    return "; ".join(
        f"{result['case']}: {format_rate(result['rate'])} jobs/s, "
        f"at the end {format_rate(result['rate_at_end'])}"
        for result in results
    )


def write_chart(path: Path, results: Results, fill: Callable[[Axes, Results], str]) -> None:
    """Write one chart."""
    figure, axes = pyplot.subplots(figsize=FIGURE_SIZE, layout="constrained")
    description = fill(axes, results)
    axes.set_ylim(bottom=0)
    axes.set_ylabel("jobs/s")
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.0f}"))
    axes.grid(color=MUTED_COLOUR, alpha=0.3)
    for spine in axes.spines.values():
        spine.set_color(MUTED_COLOUR)
    axes.tick_params(which="both", color=MUTED_COLOUR, labelcolor=TEXT_COLOUR)
    axes.xaxis.label.set_color(TEXT_COLOUR)
    axes.yaxis.label.set_color(TEXT_COLOUR)
    axes.legend(frameon=False, labelcolor=TEXT_COLOUR)
    drawn = io.StringIO()
    figure.savefig(drawn, format="svg", transparent=True, metadata={"Date": None})
    path.write_text(
        adapt_svg_for_docs(drawn.getvalue(), f"bw-{path.stem}", ALT_TEXTS[path.name], description)
    )


def adapt_svg_for_docs(svg: str, name: str, title: str, description: str) -> str:
    """Add a title and description to an SVG, apply the theme's colours, and make its ids unique."""
    box = re.search(r'viewBox="[^"]+"', svg).group()
    body = svg[svg.index("</metadata>") + len("</metadata>") :]
    body = re.sub(r"<style.*?</style>", "", body, flags=re.DOTALL)
    body = re.sub(r'(\bid="|url\(#|href="#)', rf"\g<1>{name}-", body)
    body = re.sub(r"font-family: [^;\"]+", "font-family: system-ui, sans-serif", body)
    for colour, ours in CSS_COLOURS.items():
        body = body.replace(colour, ours)
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" xmlns:xlink="http://www.w3.org/1999/xlink" class="{name}" '
        f'{box} role="img" aria-labelledby="{name}-title {name}-desc">\n'
        f'<title id="{name}-title">{title}</title>\n<desc id="{name}-desc">{description}</desc>\n'
    )
    lines = (line.rstrip() for line in body.splitlines())
    return f"{head}<style>{STYLE.format(name=name)}</style>" + "\n".join(lines) + "\n"


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
