"""A new report over a published one: the measures that it lacks stay, with their targets and facts. Pure.

Only the Markdown of a published report is kept, so that is what is merged. A report begins with a table of
facts for each run that it has measures of, and the row "sections" says which these are.
"""

from __future__ import annotations

from collections.abc import Mapping

from benchmarks import targets

REACH, CONTESTANTS = "Reach", "Contestants"
SECTIONS = "| sections | "
#: Lines of a table before its rows.
HEAD = 2


def merged(old: str, new: str, titles: Mapping[str, str]) -> str:
    """Return both reports as one; `titles` has the title of each measure, in their order."""
    (old_facts, before), (new_facts, after) = parts(old), parts(new)
    kept = [title for title in titles.values() if title in before and title not in after]
    order = list(titles)

    def measure_of(row: str) -> str:
        return targets.measure_of(row.removeprefix("| "))

    reach = [row for row in rows(before.get(REACH)) if titles[measure_of(row)] in kept] + rows(
        after.get(REACH)
    )
    reach.sort(key=lambda row: order.index(measure_of(row)))
    tuned = (rows(before.get(CONTESTANTS)) if kept else []) + rows(after.get(CONTESTANTS))
    sections = before | after
    for title, lines in ((REACH, reach), (CONTESTANTS, {row.split("|")[1]: row for row in tuned}.values())):
        sections[title] = "\n".join([*sections[title].splitlines()[:HEAD], *lines]) if lines else ""
    earlier = [narrowed(facts, kept) for facts in old_facts.split("\n\n") if facts]
    written = [
        f"## {title}\n\n{sections[title]}"
        for title in (REACH, *titles.values(), CONTESTANTS)
        if sections.get(title)
    ]
    return "\n\n".join(filter(None, [new_facts, *earlier, *written])) + "\n"


def parts(report: str) -> tuple[str, dict[str, str]]:
    """Return what stands before the first section, and the text of each section by its title."""
    facts, *sections = f"\n{report}".split("\n## ")
    return facts.strip(), {
        title: text.strip() for title, _, text in (each.partition("\n") for each in sections)
    }


def rows(table: str | None) -> list[str]:
    """Return the lines of a table without its head."""
    return (table or "").splitlines()[HEAD:]


def narrowed(facts: str, kept: list[str]) -> str:
    """Return a table of facts that names only the sections that are kept; nothing if it has none of them."""
    lines = facts.splitlines()
    named = [
        line.removeprefix(SECTIONS).removesuffix(" |").split(", ")
        for line in lines
        if line.startswith(SECTIONS)
    ]
    left = [title for title in kept if not named or title in named[0]]  # without the row, it is about all
    others = [line for line in lines[HEAD:] if not line.startswith(SECTIONS)]
    return "\n".join([*lines[:HEAD], f"{SECTIONS}{', '.join(left)} |", *others]) if left else ""
