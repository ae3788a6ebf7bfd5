"""Merge a new report into a published one, keeping the measures that the new report lacks.

Only the Markdown of a published report is kept, so that is what is merged. It has the measures, and then a
table of facts for each run, whose row "sections" names that run's measures. Our own targets and the
contestants' tuning are not published: they are in the report, and in the README beside this file.
"""

from __future__ import annotations

from collections.abc import Mapping

RUNS_TITLE = "Runs"
SECTIONS_ROW_PREFIX = "| sections | "
#: Lines of a table before its rows.
HEADER_LINES = 2


def merge_report(published: str, report: str, titles: Mapping[str, str]) -> str:
    """Return the merged Markdown. `titles` lists the page's measures in order."""
    before, (facts, after) = split_sections(published)[1], split_sections(report)
    kept = [title for title in titles.values() if title in before and title not in after]
    earlier = [keep_sections(each, kept) for each in before.get(RUNS_TITLE, "").split("\n\n") if each]
    newest = keep_sections(facts, list(titles.values()))
    sections = before | after | {RUNS_TITLE: "\n\n".join(filter(None, [newest, *earlier]))}
    order = (*titles.values(), RUNS_TITLE)
    return "\n".join(f"## {title}\n\n{sections[title]}\n" for title in order if title in sections)


def split_sections(report: str) -> tuple[str, dict[str, str]]:
    """Return the text before the first section, and each section's text by title."""
    facts, *sections = f"\n{report}".split("\n## ")
    return facts.strip(), {
        title: text.strip() for title, _, text in (each.partition("\n") for each in sections)
    }


def keep_sections(facts: str, kept: list[str]) -> str:
    """Limit a run's metadata table to the `kept` sections. Return "" if it names none of them."""
    lines = facts.splitlines()
    named, *others = lines[HEADER_LINES:]
    left = [
        title
        for title in named.removeprefix(SECTIONS_ROW_PREFIX).removesuffix(" |").split(", ")
        if title in kept
    ]
    return (
        "\n".join([*lines[:HEADER_LINES], f"{SECTIONS_ROW_PREFIX}{', '.join(left)} |", *others])
        if left
        else ""
    )
