"""Merge new sections into the published ones, keeping those that were not measured again.

Only the Markdown of a published run is kept, so that is what is merged. The section "Setup" has the most
common date, machine and versions, and any other section says what was different in its run.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from benchmarks import run_facts

SETUP_TITLE = "Setup"


def merge_sections(
    published: Mapping[str, str], measured: Mapping[str, tuple[str, run_facts.Facts]]
) -> dict[str, str]:
    """Return the text of each section by its title. `measured` has each new section's text and facts."""
    old_setup = run_facts.parse_table(published.get(SETUP_TITLE, ""))
    sections = {
        title: run_facts.extract_differences(text, old_setup)
        for title, text in published.items()
        if title != SETUP_TITLE
    }
    # A run names only its own contestants, and the setup must keep the versions of the others.
    sections |= {title: (text, old_setup | facts) for title, (text, facts) in measured.items()}
    setup = run_facts.most_common_facts(facts for _, facts in sections.values())
    merged = {
        title: run_facts.insert_differences(text, facts, setup) for title, (text, facts) in sections.items()
    }
    return merged | {SETUP_TITLE: run_facts.render_table(setup)}


def count_measured_tables(section: str) -> int:
    """Return how many of a section's tables have a figure. Headers and the rows' labels don't count."""
    tables = [block.splitlines() for block in section.split("\n\n") if block.startswith("|")]
    return sum(
        any(re.search(r"\d", row.split("|", 2)[2]) for row in table[run_facts.HEADER_LINES :])
        for table in tables
    )


def split_sections(report: str) -> tuple[str, dict[str, str]]:
    """Return the text before the first section, and each section's text by title."""
    facts, *sections = f"\n{report}".split("\n## ")
    return facts.strip(), {
        title: text.strip() for title, _, text in (each.partition("\n") for each in sections)
    }
