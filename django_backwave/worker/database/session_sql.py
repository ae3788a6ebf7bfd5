"""Recognises SQL whose effect on the session may outlast the job. A false positive only costs a connect."""

import re
from typing import Any

from django_backwave.worker.database.sql_text import split_statements

#: Matches the start of every statement, with its simple comments, so that no comment is scanned twice.
#: The group ``words`` is set if the statement's effect may outlast its transaction, except for this package's
#: own prepared statements. What ``CALL`` or ``EXECUTE`` runs can't be seen, so they count too.
#:
#: The group ``mysql`` has the statements that count only on MariaDB and MySQL. There, ``SET TRANSACTION``
#: waits for the next transaction, and ``END`` or ``UNTIL`` reveals a compound statement.
_STATEMENT_START = re.compile(
    r"""; (?: \s | --[^\n]* | /\*.{0,2000}?\*/ )*+
        (?P<words> SET\b\s*+(?!LOCAL\s|TRANSACTION\b|CONSTRAINTS\b)(?P<path>search_path)?
          | CREATE\s+(?:OR\s+REPLACE\s+)?(?:(?:LOCAL|GLOBAL)\s+)?TEMP
          | (?:PREPARE|DEALLOCATE)\b\s*+(?!backwave_) | DECLARE\b | RESET\b | DISCARD\b | CALL\b
          | (?:UN)?LISTEN\b | LOAD\s*+[E'$] | LOCK\s+TABLES\b | USE\b | ATTACH\b | DETACH\b
          | PRAGMA\b (?P<pragma>[^;=(]*+) [=(]
          | (?P<mysql> SET\s+(?:LOCAL|TRANSACTION)\b
              | (?:LOCK|BACKUP|FLUSH|HANDLER|XA|EXECUTE|END|UNTIL)\b | GET\s+(?:CURRENT\s+)?DIAGNOSTICS\b )
          | (?P<block> DO\b ) )?""",
    re.IGNORECASE | re.VERBOSE | re.DOTALL,
)

#: SQLite's pragmas whose argument is no setting of the connection, but says what to read or to work on.
_PRAGMA_WITHOUT_SETTING = re.compile(
    r"""\b(?: (?:table|index)_(?:x?info|list) | foreign_key_(?:list|check) | (?:integrity|quick)_check
          | wal_checkpoint | incremental_vacuum | optimize )\W*+$""",
    re.IGNORECASE | re.VERBOSE,
)

#: Only such a comment can hide what a statement is. Removing comments from a bulk insert would be slow.
_COMMENT_AMONG_FIRST_WORDS = re.compile(r";[\w\s]*+(?:/\*|\*/|--|#)")

#: Matches what may come before a statement in the body of DO, besides a semicolon.
_BEFORE_STATEMENT_IN_BLOCK = re.compile(r"\b(?:BEGIN|THEN|ELSE|LOOP)\b", re.IGNORECASE)

#: In the body of DO, this runs a statement that may be built at run time.
_DYNAMIC_STATEMENT = re.compile(r"\bEXECUTE\b", re.IGNORECASE)

#: Functions that change the session, besides those that ``changes_session`` looks for itself.
_FUNCTIONS = (
    *("pg_replication_origin_session_setup", "setseed", "set_limit", "dblink_connect", "dblink_connect_u"),
    *("get_lock", "service_get_read_locks", "service_get_write_locks"),
    "load_extension",
)

#: Matches, anywhere in lowercased SQL, one of those functions, an update of PostgreSQL's settings, a
#: temporary object, or an assignment to a MySQL variable.
_SESSION_CHANGING_CLAUSE = re.compile(
    rf"""\b(?:{"|".join(_FUNCTIONS)})\b
      | \bupdate\s+(?:only\s+)?(?:"?pg_catalog"?\.)?"?pg_settings\b
      | \b(?:into|create)\s+(?:local\s+|global\s+)?temp(?:orary)?[\s"] | \bpg_temp(?:_\d+)?\b
      | \b(?:table|view|trigger|exists)\s+["'`\[]?temp["'`\]]?\s*\.
      | \binto\s*@ | (?:@[\w$.]++|['"`])\s*:= | \bload\s+(?:data|xml)\b""",
    re.VERBOSE,
)

#: For each vendor, SQL that has such a clause contains one of these, or "temp".
_CLAUSE_HINTS = {
    "postgresql": ("pg_", "setseed", "set_limit", "dblink_"),
    "mysql": ("@", "get_lock", "service_get_"),
    "sqlite": ("load_extension",),
}
_OTHER_VENDORS_HINTS = ("pg_", "@", "get_lock")

#: Matches a call of ``set_config`` whose ``is_local`` is true or a placeholder.
_LOCAL_SET_CONFIG = re.compile(
    r"set_config\s*\((?:[^()]|\([^()]*\))*,\s*(?:true|(?P<placeholder>%s|%\((?P<name>\w+)\)s))\s*\)",
    re.IGNORECASE,
)


def changes_session(sql: str, params: Any, connection: Any) -> bool:
    """Whether a statement may change the session's state.

    The ORM's statements can be very long, so cheap substring tests come before the regular expressions.
    """
    text = sql.lower()
    # Match the lock functions' names anywhere, because a project's stored function may be named after one.
    if "pg_advisory_lock" in text or "pg_try_advisory_lock" in text or "get_lock(" in text:
        return True
    if "set_config" in text and not _is_set_config_local(sql, params):
        return True
    has_temp = text.count("temp") > text.count("attempt")  # most of the store's statements say "attempt"
    hints = _CLAUSE_HINTS.get(connection.vendor, _OTHER_VENDORS_HINTS)
    if (has_temp or any(map(text.__contains__, hints))) and _SESSION_CHANGING_CLAUSE.search(text):
        return True
    if _COMMENT_AMONG_FIRST_WORDS.search(f";{sql}"):
        # Keep the original text too, because a quoted body, as that of DO, may hold statements.
        sql = ";".join([*split_statements(sql, connection.vendor), sql])
    # This runs for each query, so an ordinary one must cost no further Python call.
    found = [each for each in _STATEMENT_START.finditer(f";{sql}") if each["words"]]
    if not found:
        return False
    if any(each["block"] for each in found):
        if _DYNAMIC_STATEMENT.search(sql):
            return True
        found += _STATEMENT_START.finditer(_BEFORE_STATEMENT_IN_BLOCK.sub(";", f";{sql}"))
    return any(_outlasts_job(each, connection) for each in found if each["words"] and not each["block"])


def _outlasts_job(statement: re.Match[str], connection: Any) -> bool:
    if statement["mysql"]:
        return bool(connection.vendor == "mysql")
    if statement["pragma"]:
        return not _PRAGMA_WITHOUT_SETTING.search(statement["pragma"])
    # Ignore ``SET search_path`` under django-tenants, which sets the path again for each query.
    return not (statement["path"] and hasattr(connection, "set_schema"))


def _is_set_config_local(sql: str, params: Any) -> bool:
    calls = list(_LOCAL_SET_CONFIG.finditer(sql))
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
