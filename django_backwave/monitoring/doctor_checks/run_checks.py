"""Lists the doctor's checks in their order, and runs each group of them under a time limit."""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import cache, partial
from typing import Any, NamedTuple

from django.db import DatabaseError, connections

from django_backwave.core.states import TERMINAL
from django_backwave.models.readable import is_unreadable
from django_backwave.monitoring.doctor_checks import (
    cluster_writers,
    future_timestamps,
    orphans,
    rows,
    schema,
    server,
    workers,
)
from django_backwave.monitoring.doctor_checks.limits import check_lanes
from django_backwave.monitoring.doctor_checks.results import Limits, Result, Severity, Unavailable
from django_backwave.store.database.errors import lacks_privilege
from django_backwave.store.database.timeouts import time_limit

#: SQLite has no statement timeout, so this many steps of its virtual machine count as one second.
STEPS = 20_000_000


class Group(NamedTuple):
    """The ids of checks that run together, and the function that runs them."""

    checks: tuple[str, ...]
    run: Callable[[], Iterator[Result]]


def groups(
    known: Collection[str] | None,
    rule_groups: Iterable[Group],
    limits: Limits,
    using: str,
    now: datetime | None,
) -> Iterator[Group]:
    """Yield all check groups in order. ``rule_groups`` come between the row checks and the server checks.

    Only ``limits.rows`` jobs per state are sampled, so the cost doesn't grow with the history.
    """

    # Each sample is read once, by the first check that needs it.
    @cache
    def ready() -> list[rows.Row]:
        return rows.ready_rows(limits, using=using)

    @cache
    def running() -> list[rows.Row]:
        return rows.running_rows(limits, using=using)

    @cache
    def sample() -> list[rows.Row]:
        finished = [rows.finished_rows(state, limits, using=using) for state in sorted(TERMINAL)]
        return running() + ready() + [row for each in finished for row in each]

    # First, because a lock may be the cause of everything that the other checks find.
    yield Group(("open-transactions",), partial(server.check_transactions, limits, using=using, now=now))
    yield Group(("migrations",), partial(schema.check_migrations, using=using))
    yield Group(("schema",), partial(schema.check_schema, using=using))
    yield Group(("unreadable-rows",), partial(rows.check_readable, limits, using=using))
    yield Group(rows.ROW_CHECKS, lambda: rows.check_rows(sample()))
    yield Group(rows.HISTORY_CHECKS, lambda: rows.check_history(sample(), using=using))
    yield from rule_groups
    yield Group(("orphaned-events", "orphaned-logs"), partial(orphans.check_orphans, limits, using=using))
    yield Group(("full-lanes",), partial(check_lanes, limits, using=using, now=now))
    yield Group(
        ("unknown-names",), lambda: workers.check_names(running() + ready(), known, using=using, now=now)
    )
    yield Group(("silent-workers",), partial(workers.check_silent, limits, using=using, now=now))
    yield Group(("dead-rows",), partial(server.check_dead_rows, limits, using=using))
    yield Group(("clock",), partial(server.check_clock, limits, using=using))
    yield Group(("future-rows",), lambda: future_timestamps.check_future(sample(), using=using, now=now))
    yield Group(("notify-queue",), partial(server.check_notifications, limits, using=using))
    yield Group(("standbys",), partial(server.check_standbys, using=using))
    yield Group(("pooler",), partial(workers.check_pooler, using=using, now=now))
    yield Group(("writers",), partial(cluster_writers.check_writers, using=using))


def answers(group: Group, limits: Limits, using: str) -> Iterator[Result]:
    """Yield a result for each check of a group. Each statement has a timeout."""
    try:
        with _bounded(using, limits.timeout):
            found = {result.check: result for result in group.run()}
    except Unavailable as reason:
        text, remedy = str(reason), reason.remedy
        found = {check: _unanswered(check, Severity.UNAVAILABLE, text, remedy) for check in group.checks}
    except Exception as error:
        if is_unreadable(error):
            found = {check: _unreadable(check) for check in group.checks}
        elif isinstance(error, DatabaseError):
            found = {check: _failed(check, error) for check in group.checks}
        else:
            raise
    for check in group.checks:
        yield found.get(check) or Result(check=check, severity=Severity.OK, text="nothing found")


def _unanswered(check: str, severity: Severity, text: str, remedy: str = "") -> Result:
    line = text.strip().splitlines()[0].rstrip(".")
    return Result(check=check, severity=severity, text=f"{line}.", remedy=remedy)


def _unreadable(check: str) -> Result:
    return _unanswered(
        check,
        Severity.WARNING,
        "could not be made: rows that it reads hold values that do not fit their columns",
        "They were edited by hand. Correct them in the database.",
    )


def _failed(check: str, error: DatabaseError) -> Result:
    if lacks_privilege(error):  # the server's message names the privilege or the table
        text = f"this user may not read it: {error}"
        return _unanswered(check, Severity.UNAVAILABLE, text, "The check needs that privilege.")
    return _unanswered(
        check,
        Severity.WARNING,
        f"could not be made: {error}",
        "Try again with a longer --timeout or fewer --rows, and when the database is less busy.",
    )


@contextmanager
def _bounded(using: str, seconds: float) -> Iterator[None]:
    """Give each statement a timeout, and make the transaction read-only on PostgreSQL.

    Inside the caller's transaction this sets nothing, and the caller's own timeouts apply.
    """
    connection: Any = connections[using]
    connection.ensure_connection()
    if connection.in_atomic_block:
        yield
    elif connection.vendor == "sqlite":
        # Django's introspection opens a transaction, which waits for the write lock.
        with time_limit(seconds, using), _bounded_sqlite(connection, seconds):
            yield
    else:
        with time_limit(seconds, using), connection.cursor() as cursor:
            if connection.vendor == "postgresql":
                cursor.execute("SET TRANSACTION READ ONLY")
            yield


@contextmanager
def _bounded_sqlite(connection: Any, seconds: float) -> Iterator[None]:
    # Open no transaction: with the recommended SQLite settings, that would take the only write lock.
    connection.connection.set_progress_handler(lambda: 1, max(1, round(seconds * STEPS)))
    try:
        yield
    finally:
        connection.connection.set_progress_handler(None, 0)
