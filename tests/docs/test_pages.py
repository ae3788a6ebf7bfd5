"""The pages tell the truth where a machine can see it: links, code, words."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from tests.docs.code_blocks import DOCS, ROOT, code_blocks

pytestmark = pytest.mark.rest


PAGES = [*sorted(ROOT.glob("*.md")), *sorted(DOCS.rglob("*.md"))]
NAMING = (".py", ".html", ".txt", ".yml", ".md")
GUARANTEES = [f"G{number}" for number in range(1, 22)]


def name_of(page: Path) -> str:
    return str(page.relative_to(ROOT))


def without_code(text: str) -> str:
    return re.sub(r"^ *```.*?^ *```", "", text, flags=re.MULTILINE | re.DOTALL)


def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings, as GitHub makes them."""
    heads = re.findall(r"^#+ (.*)$", without_code(page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", head.lower()).replace(" ", "-") for head in heads}


def test_every_guarantee_has_its_section_in_order() -> None:
    promised = re.findall(r"^## (G\d+): ", (DOCS / "guarantees.md").read_text(), re.MULTILINE)

    assert promised == GUARANTEES


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_internal_links_and_anchors_resolve(page: Path) -> None:
    links = re.findall(r"\]\(([^)\s]+)\)", without_code(page.read_text()))
    broken = []
    for link in links:
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        if link.startswith("https://"):
            continue
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)

    assert broken == []


def test_docs_pages_referenced_from_other_files_exist() -> None:
    """Messages, hints and docstrings send their readers there."""
    folders = ("django_backwave", "example_project", "benchmarks", "tests", "docs")
    files = [file for folder in folders for file in (ROOT / folder).rglob("*") if file.suffix in NAMING]
    named = {
        (name_of(file), page, anchor)
        for file in (*files, *PAGES)
        for page, anchor in re.findall(r"\bdocs/([\w/-]+\.md)(?:#([\w-]+))?", file.read_text())
    }

    assert len(named) > 20
    assert [each for each in sorted(named) if not (DOCS / each[1]).exists()] == []
    assert [each for each in sorted(named) if each[2] and each[2] not in anchors(DOCS / each[1])] == []


def test_the_readme_rounds_the_published_rate() -> None:
    [rounded] = re.findall(r"about ([\d,]+) empty jobs per second", (ROOT / "README.md").read_text())
    published = (DOCS / "benchmarks.md").read_text()
    [rate] = re.findall(r"^\| django-backwave \| [\d,]+ \| ([\d,]+) \| \d", published, re.MULTILINE)

    assert int(rounded.replace(",", "")) == round(int(rate.replace(",", "")), -3)


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_python_in_the_docs_can_be_parsed(page: Path) -> None:
    for block in code_blocks(page):
        if block.language == "python":
            ast.parse(whole(block.code))


def whole(code: str) -> str:
    """Return code that stands by itself: the inside of a function or of a dict gets its frame."""
    if code.startswith(" "):
        return f"def quoted():\n{code}"
    return f"{{{code}}}" if code.startswith('"') else code


def test_every_page_is_linked_from_the_readme_or_shows_another_file() -> None:
    readme = (ROOT / "README.md").read_text()
    shows = {page.name for page in DOCS.glob("*.md") if "```{include}" in page.read_text()}
    pages = {page.name for page in DOCS.glob("*.md")} - shows - {"index.md"}

    assert sorted(page for page in pages if f"(docs/{page})" not in readme) == []
