"""The pictures say what the code does, and can be read by everybody."""

from __future__ import annotations

import re
import xml.etree.ElementTree as ET
from itertools import product
from pathlib import Path

import pytest

from django_backwave.core.states import TRANSITIONS, JobState
from tests.docs.code_blocks import DOCS, ROOT, code_blocks

PICTURES = sorted([*DOCS.glob("pictures/*.svg"), *ROOT.glob("benchmarks/pictures/*.svg")])


def read_mermaid_diagram(page: str) -> str:
    [diagram] = (block.code for block in code_blocks(DOCS / f"{page}.md") if block.language == "mermaid")
    return diagram


def parse_state_transitions(diagram: str) -> set[tuple[str, str]]:
    """Return the moves of a state diagram, in which an arrow at a group stands for one at each member."""
    groups = {
        name: set(re.findall(r"\w+", body)) & set(JobState.__members__)
        for name, body in re.findall(r" as (\w+) \{(.*?)\}", diagram, re.DOTALL)
    }
    return {
        move
        for one, other in re.findall(r"(\w+) --> (\w+)", diagram)
        for move in product(groups.get(one, {one}), groups.get(other, {other}))
    }


def test_the_diagram_of_states_has_exactly_the_legal_moves() -> None:
    legal = {(one.name, other.name) for one, others in TRANSITIONS.items() for other in others}

    assert parse_state_transitions(read_mermaid_diagram("guarantees")) == legal


@pytest.mark.parametrize("page", ["guarantees", "steps", "workflows"])
def test_the_diagram_has_a_title_and_a_description(page: str) -> None:
    diagram = read_mermaid_diagram(page)

    assert re.findall(r"^ *(accTitle|accDescr): \S", diagram, re.MULTILINE) == ["accTitle", "accDescr"]


@pytest.mark.parametrize("picture", PICTURES, ids=lambda picture: picture.name)
def test_a_picture_has_a_title_a_description_and_colours_for_light_and_dark(picture: Path) -> None:
    svg = picture.read_text()
    root = ET.fromstring(svg)  # noqa: S314 - a file of our own
    tags = [child.tag.rpartition("}")[2] for child in root]

    assert root.get("role") == "img"
    assert tags[:2] == ["title", "desc"]
    assert "prefers-color-scheme: dark" in svg
    assert "var(--color-foreground-primary" in svg


def test_every_picture_is_shown() -> None:
    pages = "".join(page.read_text() for page in (*DOCS.glob("*.md"), ROOT / "benchmarks/RESULTS.md"))

    assert [picture.name for picture in PICTURES if f"(pictures/{picture.name})" not in pages] == []
