"""Writes text that a database may refuse, for its characters or for its size."""

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

from django.db import DataError, IntegrityError, connections

from django_backwave.store.database.errors import is_data_rejected
from django_backwave.store.database.transactions import atomic_write

#: This much text fits into one statement, even if MySQL's ``max_allowed_packet`` is only 1 MiB.
SAFE_STATEMENT_BYTES = 512 * 1024

#: Room in a packet for the SQL around the text of one row.
_SQL_BYTES = 4096

#: The characters in front of which a driver puts a backslash or a second quote.
_QUOTED_CHARACTERS = "\\\"'\n\r\x1a"


def size_in_statement(text: str) -> int:
    """Return how many bytes a text takes in an SQL statement."""
    size = len(text) if text.isascii() else len(text.encode(errors="surrogatepass"))
    return size + sum(map(text.count, _QUOTED_CHARACTERS))


def require_packet_size(size: int, *, using: str) -> None:
    """Raise DataError if MySQL would refuse a statement with this many bytes of text.

    The server answers such a statement by closing the connection, which looks like an outage.
    """
    if size <= SAFE_STATEMENT_BYTES or connections[using].vendor != "mysql":
        return
    with connections[using].cursor() as cursor:
        cursor.execute("SELECT @@max_allowed_packet")
        [max_bytes] = cursor.fetchone()
    if size + _SQL_BYTES > max_bytes:
        raise DataError(f"{size:,} bytes of text don't fit the server's max_allowed_packet of {max_bytes:,}")


def may_lack_characters(using: str) -> bool:
    """Whether the database or its open connection may be unable to take some Unicode character."""
    connection: Any = connections[using]
    if connection.vendor == "postgresql" and connection.connection is not None:
        status = connection.connection.info.parameter_status
        return bool(status("server_encoding") != "UTF8" or status("client_encoding") != "UTF8")
    return bool(connection.vendor != "sqlite")


def may_refuse_characters(text: str, *, using: str) -> bool:
    """Whether the database may refuse this text for its characters."""
    return not text.isascii() and may_lack_characters(using)


def replaces_emoji_silently(using: str) -> bool:
    """Whether MySQL stores question marks for characters of four bytes. In strict mode it refuses them."""
    connection: Any = connections[using]
    if connection.vendor != "mysql" or connection.sql_mode & {"STRICT_TRANS_TABLES", "STRICT_ALL_TABLES"}:
        return False
    with connection.temporary_connection() as cursor:
        cursor.execute("SELECT @@character_set_client, @@character_set_connection")
        return not {"utf8", "utf8mb3"}.isdisjoint(cursor.fetchone())


def is_text_refused(error: BaseException) -> bool:
    """Whether the database refused a value, and not a row that breaks a constraint."""
    return is_data_rejected(error) and not isinstance(error, IntegrityError)


def write_directly_or_escaping[Record, Result](
    write: Callable[[Record], Result],
    record: Record,
    *,
    text: str,
    escape: Callable[[Record], Record],
    using: str,
) -> Result:
    """Call ``write(record)``, and escape its text after a refusal. ``text`` is all text of the record.

    If the database can't lack any of these characters, this saves the savepoint that a refusal would need.
    """
    if not may_refuse_characters(text, using=using):
        return write(record)
    return write_escaping_refused_text(write, record, escape=escape, using=using)


def write_escaping_refused_text[Record, Result](
    write: Callable[[Record], Result],
    record: Record,
    *,
    escape: Callable[[Record], Record],
    using: str,
) -> Result:
    """Call ``write(record)``. If the database refuses its text, call it again with ``escape(record)``.

    An open transaction survives the first refusal.
    """
    try:
        with atomic_write(using) if connections[using].in_atomic_block else nullcontext():
            return write(record)
    except Exception as error:
        if not is_text_refused(error):
            raise
    return write(escape(record))
