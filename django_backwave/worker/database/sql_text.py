"""Turns what handlers pass to ``cursor.execute()`` into text that patterns can match."""

import re
from importlib import import_module
from typing import Any

# A quote or comment that is never closed reaches to the end, so that no text is scanned twice.
_STANDARD_QUOTES = r""" '[^']*+'? | "[^"]*+"? """
_ESCAPED_STRING = r""" '(?:[^'\\]++|\\.|'')*+'? """
_DOLLAR_QUOTES = r"(?<![\w$])(?P<tag>\$(?!\d)\w*+\$).*?(?:(?P=tag)|\Z)"

#: For each vendor, the patterns of quoted text, and of what counts as white space besides block comments.
#: MariaDB and MySQL run the content of ``/*! ... */``, so there only its two ends count as white space.
_QUOTES_AND_BLANKS = {
    "postgresql": (
        rf"\b[Ee]{_ESCAPED_STRING} | {_STANDARD_QUOTES} | {_DOLLAR_QUOTES}",
        r"--[^\r\n]*",
    ),
    "mysql": (
        rf"""{_ESCAPED_STRING} | "(?:[^"\\]++|\\.)*+"? | `[^`]*+`?""",
        r"(?:--(?=\s)|\#)[^\n]* | /\*M?!\d* | \*/(?!\*)",
    ),
    "sqlite": (rf"{_STANDARD_QUOTES} | `[^`]*+`?", r"--[^\n]*"),
}

_TOKENS = {
    vendor: re.compile(
        rf"(?P<quoted>{quotes}) | (?P<blank>{blanks}) | (?P<block>/\*)", re.VERBOSE | re.DOTALL
    )
    for vendor, (quotes, blanks) in _QUOTES_AND_BLANKS.items()
}

_COMMENT_END = re.compile(r"\*/")
_COMMENT_START_OR_END = re.compile(r"/\*|\*/")


def render_sql(sql: Any, context: dict[str, Any]) -> str | None:
    """Return the text of a string, of bytes or of psycopg's composed SQL, or None if it can't be rendered.

    ``context`` is what Django passes to an execute wrapper.
    """
    if isinstance(sql, str):
        return sql
    if isinstance(sql, bytes | bytearray | memoryview):
        return bytes(sql).decode(errors="replace")
    try:
        # Ask the cursor for its connection, because psycopg2 refuses the proxy of a pool or a tracer.
        raw = context["cursor"].connection
        if hasattr(sql, "interpolations"):  # a template string of Python 3.14
            return str(import_module("psycopg.sql").as_string(sql, raw))
        return str(sql.as_string(raw) if hasattr(sql, "as_string") else sql)
    except Exception:  # if the statement is invalid, the driver raises its own error
        return None


def split_statements(sql: str, vendor: str) -> list[str]:
    """Return the statements in ``sql``, with a space for each comment and `` ? `` for all that is quoted."""
    tokens = _TOKENS.get(vendor, _TOKENS["sqlite"])
    parts, position = [], 0
    while token := tokens.search(sql, position):
        parts += [sql[position : token.start()], " ? " if token["quoted"] else " "]
        position = _end_of_block_comment(sql, token.end(), vendor) if token["block"] else token.end()
    return "".join([*parts, sql[position:]]).split(";")


def _end_of_block_comment(sql: str, start: int, vendor: str) -> int:
    marks = _COMMENT_START_OR_END if vendor == "postgresql" else _COMMENT_END  # only PostgreSQL nests them
    depth = 1
    for mark in marks.finditer(sql, start):
        depth += 1 if mark[0] == "/*" else -1
        if not depth:
            return mark.end()
    return len(sql)
