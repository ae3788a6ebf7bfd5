"""Reads the SQL that handlers execute: its text, its statements, and whether it sets a custom variable."""

import re
from importlib import import_module
from string.templatelib import Template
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

#: Matches a statement that sets a name with a dot, a quoted name or a placeholder. What ``CALL`` and ``DO``
#: run can't be seen, so they count too.
_DEFINING_STATEMENT = re.compile(
    r"""; \s*+ (?: (?:RE)?SET\b \s*+ (?!LOCAL\s) (?:SESSION\b\s*+)? (?: [\w$]++ \s*+ \. | ["?%] )
                 | CALL\b | DO\b )""",
    re.IGNORECASE | re.VERBOSE,
)

#: Only such a comment can hide what a statement is. Removing comments from a bulk insert would be slow.
_COMMENT_AMONG_FIRST_WORDS = re.compile(r";[\w\s]*+(?:/\*|--)")

#: Matches a call of ``set_config`` for a built-in setting, or whose ``is_local`` is true or a placeholder.
_HARMLESS_SET_CONFIG = re.compile(
    r"""set_config \s* \( (?: \s* '\w+' \s* ,
          | (?:[^()]|\([^()]*\))* , \s* (?: true | (?P<placeholder> %s | %\((?P<name>\w+)\)s ) ) \s* \) )""",
    re.IGNORECASE | re.VERBOSE,
)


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
        if isinstance(sql, Template):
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


def may_define_custom_variable(sql: str, params: Any) -> bool:
    """Whether SQL may define a custom variable, such as ``app.tenant``, for a PostgreSQL session.

    A reset leaves an empty string in such a variable, where a new session has NULL, and no query lists them.
    The value itself never reaches another job, whatever is missed here. A false match only costs a connect.
    This runs for each query, so it is cheap.
    """
    if "set_config" in sql.lower() and not _is_each_set_config_harmless(sql, params):
        return True
    if _COMMENT_AMONG_FIRST_WORDS.search(f";{sql}"):
        sql = ";".join(split_statements(sql, "postgresql"))
    return _DEFINING_STATEMENT.search(f";{sql}") is not None


def _is_each_set_config_harmless(sql: str, params: Any) -> bool:
    calls = list(_HARMLESS_SET_CONFIG.finditer(sql))
    return len(calls) == sql.lower().count("set_config") and all(
        _bound_is_local(call, params) is True for call in calls if call["placeholder"]
    )


def _bound_is_local(call: re.Match[str], params: Any) -> Any:
    """Return the parameter that a call of ``set_config`` gets as ``is_local``, or None if it is unknown."""
    if call["name"]:
        return params.get(call["name"]) if isinstance(params, dict) else None
    position = call.string[: call.start("placeholder")].replace("%%", "").count("%s")
    is_known = isinstance(params, list | tuple) and position < len(params)  # don't consume an iterator
    return params[position] if is_known else None
