"""Writes the tally, which is the stored counts of attempts over time.

Only one process may write at a time. It locks the row ``LOCK_ROW_ID``, and other writers fail immediately.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import blake2b
from itertools import batched, chain
from uuid import UUID

from django.db import connections

from django_backwave.core.tally import (
    DIFFERENT,
    RETENTION_MINUTES,
    SAME,
    Span,
    Sums,
    TallyKey,
    limit_cardinality,
    minute_of,
    sum_by_key,
)
from django_backwave.models import Tally
from django_backwave.store.database import clock
from django_backwave.store.database.locking import limit_lock_wait, skip_locked, write_transaction

LOCK_ROW_ID = UUID(int=1)

#: How long to wait for a row that another transaction has locked.
LOCK_WAIT_SECONDS = 0.5

#: The maximum number of rows that one ``roll_up()`` merges, and of old rows that it deletes per resolution.
ROLL_UP_BATCH_SIZE = 5_000

#: The cap for a stored count. Only a manual edit can exceed it, and an overflow would break ``roll_up()``.
MAX_COUNT = 2**53

_SUM_COLUMNS = ("count", "seconds", "waited")


class TallyLocked(Exception):
    """Another process holds the tally's lock, so nothing was written."""


def add_counts(sums: Sums, *, using: str) -> None:
    """Add attempt counts and durations to the newest per-minute rows, atomically. Raises TallyLocked."""
    with _hold_writer_lock(using):
        rows = Tally.objects.using(using).filter(span__in=(Span.FRESH, Span.EVER)).readable()
        _insert_or_increment(
            Span.FRESH, limit_cardinality(sums, rows.values_list("name", "queue", "error").distinct()), using
        )


def count_duplicate_messages(queue: str, *, same: int, different: int, using: str) -> None:
    """Count a broker queue's duplicate messages, separately for the same and for different content.

    This needs no writer lock, because ``roll_up()`` never touches these rows.
    """
    counts = {SAME: same, DIFFERENT: different}
    sums: Sums = {
        TallyKey(0, queue, "", content): [count, 0, 0] for content, count in counts.items() if count
    }
    with write_transaction(using):
        _insert_or_increment(Span.COPIES, sums, using)


def roll_up(*, using: str) -> None:
    """Add the counts of past minutes to the minute, hour and all-time totals, and delete old rows.

    Updating the totals here changes their rows once per minute instead of at each write. That keeps the table
    small while a running backup makes the database keep old row versions. Raises TallyLocked.
    """
    rows, minute = Tally.objects.using(using), minute_of(clock.read(using))
    finished = rows.filter(span=Span.FRESH).exclude(minute=minute).readable()
    if not finished.exists():
        return
    with _hold_writer_lock(using):
        moved = list(finished.values_list("pk", *TallyKey._fields, *_SUM_COLUMNS)[:ROLL_UP_BATCH_SIZE])
        for span in (Span.MINUTE, Span.HOUR, Span.EVER):
            _insert_or_increment(
                span, sum_by_key((TallyKey(*row[1:-3]).rolled_up_to(span), row[-3:]) for row in moved), using
            )
        ids_to_delete = [row[0] for row in moved]
        for span, kept in RETENTION_MINUTES.items():
            ids = rows.filter(span=span).only("pk").readable().values_list("pk", flat=True)
            ids_to_delete += ids.filter(minute__lt=minute - kept)[:ROLL_UP_BATCH_SIZE]
            # Also delete rows in the future, which remain after the database's clock was set back.
            ids_to_delete += ids.filter(minute__gt=minute + 1)[:ROLL_UP_BATCH_SIZE]
        for batch in batched(ids_to_delete, 500):
            rows.filter(pk__in=batch)._raw_delete(using)


@contextmanager
def _hold_writer_lock(using: str) -> Iterator[None]:
    lock_row = Tally.objects.using(using).filter(pk=LOCK_ROW_ID)
    if not lock_row.exists():
        lock_row.bulk_create([Tally(id=LOCK_ROW_ID, span=Span.LOCK)], ignore_conflicts=True)
    with write_transaction(using), limit_lock_wait(LOCK_WAIT_SECONDS, using):
        if not skip_locked(lock_row, using=using).values_list("pk"):
            raise TallyLocked
        yield


def _insert_or_increment(span: Span, sums: Sums, using: str) -> None:
    """Insert tally rows, or add to the existing ones. This is raw SQL, as Django's upsert can't add."""
    connection = connections[using]
    quote = connection.ops.quote_name
    table, columns = quote(Tally._meta.db_table), ("id", "span", *TallyKey._fields, *_SUM_COLUMNS)
    conflict, new = "ON CONFLICT (id) DO UPDATE SET", "excluded.{}"
    if connection.vendor == "mysql":
        conflict, new = "ON DUPLICATE KEY UPDATE", "VALUES({})"
    old = {name: f"{table}.{quote(name)}" for name in _SUM_COLUMNS}
    old["count"] = f"CASE WHEN {old['count']} > {MAX_COUNT} THEN {MAX_COUNT} ELSE {old['count']} END"
    updates = ", ".join(f"{quote(name)} = {old[name]} + {new.format(quote(name))}" for name in _SUM_COLUMNS)
    rows = (
        (_row_id(span, key), span.value, *key, min(count, MAX_COUNT), *times)
        for key, (count, *times) in sums.items()
    )
    with connection.cursor() as cursor:
        for batch in batched(rows, 90):  # SQLite may take only 999 parameters
            values = ", ".join([f"({', '.join(['%s'] * len(columns))})"] * len(batch))
            cursor.execute(
                f"INSERT INTO {table} ({', '.join(map(quote, columns))}) VALUES {values} "
                f"{conflict} {updates}",
                list(chain.from_iterable(batch)),
            )


def _row_id(span: Span, key: TallyKey) -> str:
    digest = blake2b("\0".join(map(str, (span.value, *key))).encode(), digest_size=16).digest()
    # Set the version bits, because MariaDB's UUID type refuses some values without them.
    return UUID(bytes=digest, version=4).hex
