"""Write the date, machine and versions of a run as Markdown, and read them back from a published page.

The pages state these facts once, in a table. A section whose run was different lists the differences.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from benchmarks.contestants import with_published_name
from benchmarks.figures import markdown_table

#: Values by their table row and their name, such as {("machine", "cores"): "2"}.
type Facts = dict[tuple[str, str], str]

#: Not a comma, which a processor's name may contain.
SEPARATOR = "; "
#: Both pages define the target of this link.
DIFFERENCES_PREFIX = "Unlike [the setup], this run was made"
#: The load is different in every run, and describes only its start, so it stays in the report.
UNPUBLISHED = {"load before"}
DATE = ("measured", "date")
DATE_LABEL = "Date"
#: The labels of the rows that have several facts.
ROW_LABELS = {"machine": "Machine", "postgres": "PostgreSQL", "versions": "Packages"}
#: Lines of a table before its rows.
HEADER_LINES = 2


def collect_facts(metadata: Mapping[str, Any], date: str) -> Facts:
    """Return the facts to publish, from the metadata of the raw results."""
    return {DATE: date} | {
        (row, with_published_name(name)): value
        for row in ROW_LABELS
        for name, value in metadata.get(row, {}).items()
        if name not in UNPUBLISHED
    }


def most_common_facts(sections: Iterable[Facts]) -> Facts:
    """Return each fact with its most common value among the sections."""
    counts: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)
    for facts in sections:
        for key, value in facts.items():
            counts[key][value] += 1
    return {key: values.most_common(1)[0][0] for key, values in counts.items()}


def render_table(setup: Facts) -> str:
    """Render the table of facts."""
    rows = defaultdict(list)
    for (row, name), value in setup.items():
        if (row, name) == DATE:
            rows[DATE_LABEL].append(value)
        else:
            rows[ROW_LABELS[row]].append(f"{name} {value}")
    cells = [(row, SEPARATOR.join(entries)) for row, entries in rows.items()]
    return markdown_table(("", "Setup, unless a section says otherwise"), cells).replace("---:", "---")


def parse_table(table: str) -> Facts:
    """Return the facts that `render_table` has written."""
    cells = dict(line.strip("| ").split(" | ") for line in table.splitlines()[HEADER_LINES:])
    if not cells:
        return {}
    return {DATE: cells[DATE_LABEL]} | {
        (row, name): value
        for row, label in ROW_LABELS.items()
        if label in cells
        for name, value in _parse_entries(cells[label].split(SEPARATOR)).items()
    }


def insert_differences(section: str, facts: Facts, setup: Facts) -> str:
    """Add a line with the facts that differ from the setup, after the line that gives the run's options."""
    differences = {key: value for key, value in facts.items() if value != setup[key]}
    if not differences:
        return section
    line = DIFFERENCES_PREFIX
    if date := differences.pop(DATE, None):
        line += f" on {date}"
    if differences:
        line += " with " + " and ".join(f"{name} {value}" for (_, name), value in differences.items())
    return re.sub(
        r"^Measured with .*", lambda found: f"{found[0]}\n{line}.", section, count=1, flags=re.MULTILINE
    )


def extract_differences(section: str, setup: Facts) -> tuple[str, Facts]:
    """Return a published section without its line of differences, and all facts of its run."""
    found = re.search(
        rf"\n{re.escape(DIFFERENCES_PREFIX)}(?: on (\S+))?(?: with (.*))?\.$", section, re.MULTILINE
    )
    if found is None:
        return section, setup
    date, entries = found.groups(default="")
    # A value may contain "and" too, so split only before the name of a fact.
    names = "|".join(re.escape(name) for _, name in setup)
    differences = _parse_entries(re.split(rf" and (?=(?:{names}) )", entries))
    facts = {(row, name): differences.get(name, value) for (row, name), value in setup.items()}
    return section.replace(found[0], ""), facts | {DATE: date or setup[DATE]}


def _parse_entries(entries: Iterable[str]) -> dict[str, str]:
    """Parse entries such as "cores 2" and "memory 24 GB"."""
    return {name: value for name, _, value in (entry.partition(" ") for entry in entries)}
