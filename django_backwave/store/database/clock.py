"""The one clock: the database's, as SQL expressions; or a virtual instant in its place (G10).

PostgreSQL's ``now()`` is frozen at BEGIN, so fences and new lease ends use ``clock_timestamp()``. That one
is volatile and can be no index condition, so range conditions use ``statement_timestamp()``. MySQL's clock
is fixed at the start of a statement: lock first, then write in the next one. SQLite runs inside this
process, so its clock is this machine's.
"""

import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

from django.db import connections
from django.db.models import Expression, Func, Value

from django_backwave.base.timestamps import to_utc
from django_backwave.core.bounds import LONGEST
from django_backwave.models.fields import InstantField

#: Replaces the databases' clocks in tests.
_virtual_now: Callable[[str], datetime] | None = None


class _Instant(Func):
    """The instant at which the database evaluates it."""

    function = "CLOCK_TIMESTAMP"
    output_field = InstantField()

    def resolve_expression(self, *_: Any, **__: Any) -> Any:
        """Return itself: there is nothing in it to resolve, and each enqueue would pay for trying."""
        return self

    def as_sql(self, *_: Any, **__: Any) -> Any:
        return f"{self.function}()", []

    def as_mysql(self, *_: Any, **__: Any) -> Any:
        return "UTC_TIMESTAMP(6)", []


class _Statement(_Instant):
    """The instant at which the statement began."""

    function = "STATEMENT_TIMESTAMP"


class Later(Func):
    """The instant so many microseconds after the statement began. Not for SQLite."""

    template = "(STATEMENT_TIMESTAMP() + %(expressions)s * INTERVAL '1 microsecond')"
    output_field = InstantField()

    def as_mysql(self, compiler: Any, connection: Any) -> Any:
        """Return the same in MySQL's words."""
        return self.as_sql(
            compiler, connection, template="(UTC_TIMESTAMP(6) + INTERVAL %(expressions)s MICROSECOND)"
        )


#: An instant; or, for a compiled statement, how long after its own beginning.
type When = datetime | timedelta


class Now(timedelta):
    """No time after the statement's beginning. Its own type saves the database the addition."""


def for_insert(using: str, now: datetime | None = None) -> When:
    """Return "now" for a compiled INSERT, without a round trip where that can return the database's time."""
    connection = connections[using]
    is_real = now is None and _virtual_now is None and connection.vendor != "sqlite"
    return Now() if is_real and connection.features.can_return_columns_from_insert else read(using, now)


def instant(using: str, now: datetime | None = None) -> Expression:
    """Return the real instant, for fences, new lease ends and records."""
    return _expression(_INSTANT, using, now)


def statement(using: str, now: datetime | None = None) -> Expression:
    """Return the instant for range conditions, which an index can serve."""
    return _expression(STATEMENT, using, now)


_INSTANT, STATEMENT = _Instant(), _Statement()


def _expression(real: Expression, using: str, now: datetime | None) -> Expression:
    if now is None and _virtual_now is not None:
        now = _virtual_now(using)
    if now is None and connections[using].vendor != "sqlite":
        return real
    return Value(now or _local(), output_field=InstantField())


def instant_sql(now: datetime | None) -> str:
    """Return the real instant as PostgreSQL's SQL, or ``%(now)s`` for a virtual one."""
    return "clock_timestamp()" if now is None else "%(now)s::timestamptz"


def moment_sql(now: datetime | None) -> str:
    """Return the real instant as PostgreSQL's SQL, read once for all rows.

    For statements that wait for nobody, so that their rows are written at one moment.
    """
    return "(SELECT clock_timestamp())" if now is None else instant_sql(now)


def statement_sql(now: datetime | None) -> str:
    """Return the instant for range conditions as PostgreSQL's SQL."""
    return "statement_timestamp()" if now is None else "%(now)s::timestamptz"


def read(using: str, now: datetime | None = None) -> datetime:
    """Return the database's time as an aware datetime in UTC."""
    if now is None and _virtual_now is not None:
        return _virtual_now(using)
    if now is not None or (sql := reading_sql(using)) is None:
        return _local() if now is None else to_utc(now)
    with connections[using].cursor() as cursor:
        cursor.execute(f"SELECT {sql}")
        return of_reading(cursor.fetchone()[0])


def reading_sql(using: str) -> str | None:
    """Return the column by which a SELECT reads the time, or None if ``read`` needs no statement."""
    vendor = connections[using].vendor
    if vendor == "sqlite" or _virtual_now is not None:
        return None
    return "extract(epoch FROM clock_timestamp())" if vendor == "postgresql" else "UTC_TIMESTAMP(6)"


def of_reading(value: Any) -> datetime:
    """Return the instant that this column has given."""
    if isinstance(value, datetime):
        return value.replace(tzinfo=UTC)
    return EPOCH + timedelta(microseconds=round(value * 1_000_000))


@contextmanager
def virtual(source: Callable[[str], datetime] | None) -> Iterator[None]:
    """Replace the databases' clocks in this process with a function, or restore them with None.

    PostgreSQL's raw statements ignore it, so a test must still pass ``now`` to a worker's store functions.
    """
    global _virtual_now
    before, _virtual_now = _virtual_now, source
    try:
        yield
    finally:
        _virtual_now = before


def is_virtual() -> bool:
    """Whether a test has replaced the databases' clocks with ``virtual``."""
    return _virtual_now is not None


def ahead(using: str) -> float:
    """Return the seconds by which this host's clock is surely ahead of the database's; negative: behind."""
    before, there, after_ = _local(), read(using), _local()
    if before > there:
        return (before - there).total_seconds()
    return min(0.0, (after_ - there).total_seconds())


#: A job's lease as PostgreSQL's SQL, clamped so that an edited row can't stop a worker. NaN counts as the
#: largest number there.
LEASE = f"LEAST(GREATEST(COALESCE(j.lease_seconds, %(lease)s), 0), {LONGEST:f})"

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def _local() -> datetime:
    return datetime.now(UTC)


def after(start: datetime, seconds: float) -> datetime:
    """Return the instant some seconds after another. The seconds are clamped as in ``span``."""
    return to_utc(start) + span(seconds)


def span(seconds: float) -> timedelta:
    """Return seconds as a duration, clamped to ``LONGEST`` either way. NaN gives the longest."""
    return timedelta(seconds=max(-LONGEST, min(LONGEST, seconds)))


def monotonic() -> float:
    """Return this process's own clock, in seconds: for spacing things out, never for what is due."""
    return time.monotonic()


def chance() -> float:
    """Return a number in [0, 1): for spacing things out, and for no secret."""
    return random.random()  # noqa: S311
