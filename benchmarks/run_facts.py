"""Write the date, machine and versions of a run as Markdown, and read them back from a published page.

The pages state these facts once, in a table. A section whose run was different lists the differences.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from benchmarks.figures import markdown_table

#: Values by their table row and their name, such as {("machine", "cores"): "2"}.
type Facts = dict[tuple[str, str], str]

#: Not a comma, which a processor's name may contain.
SEPARATOR = "; "
#: Both pages define the target of this link.
DIFFERENCES_PREFIX = "Differences from [the setup]: "
#: The load is different in every run, and describes only its start, so it stays in the report.
UNPUBLISHED = {"load before"}
#: Lines of a table before its rows.
HEADER_LINES = 2


def collect_facts(metadata: Mapping[str, Any], date: str) -> Facts:
    """Return the facts to publish, from the metadata of the raw results."""
    return {("measured", "date"): date} | {
        (row, name): value
        for row in ("machine", "postgres", "versions")
        for name, value in metadata.get(row, {}).items()
        if name not in UNPUBLISHED
    }


def most_common_facts(sections: Iterable[Facts]) -> Facts:
    """Return each fact with the value that most sections have."""
    counts: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)
    for facts in sections:
        for key, value in facts.items():
            counts[key][value] += 1
    return {key: values.most_common(1)[0][0] for key, values in counts.items()}


def render_table(setup: Facts) -> str:
    """Render the table of facts."""
    rows = defaultdict(list)
    for (row, name), value in setup.items():
        rows[row].append(f"{name} {value}")
    cells = [(row, SEPARATOR.join(entries)) for row, entries in rows.items()]
    return markdown_table(("fact", "value"), cells).replace("---:", "---")


def parse_table(table: str) -> Facts:
    """Return the facts that `render_table` has written."""
    rows = (line.strip("| ").split(" | ") for line in table.splitlines()[HEADER_LINES:])
    return {(row, name): value for row, cell in rows for name, value in _parse_entries(cell).items()}


def insert_differences(section: str, facts: Facts, setup: Facts) -> str:
    """Add a line with the facts that differ from the setup, after the line that gives the run's options."""
    entries = [f"{name} {value}" for (row, name), value in facts.items() if value != setup[row, name]]
    if not entries:
        return section
    line = f"{DIFFERENCES_PREFIX}{SEPARATOR.join(entries)}."
    return re.sub(
        r"^Measured with .*", lambda found: f"{found[0]}\n{line}", section, count=1, flags=re.MULTILINE
    )


def extract_differences(section: str, setup: Facts) -> tuple[str, Facts]:
    """Return a published section without its line of differences, and all facts of its run."""
    found = re.search(rf"\n{re.escape(DIFFERENCES_PREFIX)}(.*)\.$", section, re.MULTILINE)
    if found is None:
        return section, setup
    differences = _parse_entries(found[1])
    facts = {(row, name): differences.get(name, value) for (row, name), value in setup.items()}
    return section.replace(found[0], ""), facts


def _parse_entries(text: str) -> dict[str, str]:
    """Parse a text such as "cores 2; memory 24 GB"."""
    return {name: value for name, _, value in (entry.partition(" ") for entry in text.split(SEPARATOR))}
