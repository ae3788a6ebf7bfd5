"""The code blocks of a Markdown page, with the language and the caption that they carry."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent.parent
DOCS = ROOT / "docs"


class CodeBlock(NamedTuple):
    """A fenced block: ``language`` of its first line, ``caption`` if it is a directive that has one."""

    language: str
    caption: str
    code: str


def code_blocks(page: Path) -> Iterator[CodeBlock]:
    """Yield the blocks of a page in order, without their indentation."""
    fenced = re.findall(r"^( *)```([^\n`]*)\n(.*?)^ *```$", page.read_text(), re.MULTILINE | re.DOTALL)
    for indent, info, body in fenced:
        code = "".join(line.removeprefix(indent) for line in body.splitlines(keepends=True))
        caption = re.match(r":caption: (.*)\n+", code)
        if caption:
            code = code[caption.end() :]
        yield CodeBlock(info.removeprefix("{code-block}").strip(), caption[1] if caption else "", code)


def find_code_block(page: str, text: str) -> str:
    """Return the one block of a guide that has this text."""
    [code] = (block.code for block in code_blocks(DOCS / page) if text in block.code)
    return code


def code_in_last_column(page: str, heading: str) -> dict[str, list[str]]:
    """Return the inline code in the last cell of each table row below a heading, by the row's first cell."""
    section = (DOCS / page).read_text().split(f"# {heading}\n")[1].partition("\n#")[0]
    _header, *rows = (line.split("|")[1:-1] for line in section.splitlines() if line.startswith("| "))
    return {cells[0].strip(): re.findall(r"`([^`]+)`", cells[-1]) for cells in rows}
