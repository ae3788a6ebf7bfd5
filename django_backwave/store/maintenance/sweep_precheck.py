"""Checks in one query which of a sweep's tasks have work to do. Usually none has, so this saves queries."""

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from django.db.models import Expression, QuerySet

from django_backwave.store.database import clock, compiled
from django_backwave.store.database.compiled import Statement, compile_select

#: Takes the database's time and an alias, and returns queries that have rows if one task of the sweep has
#: work. The queries are compiled once, so they must depend on nothing else.
type SweepQueryBuilder = Callable[[Expression, str], Sequence[QuerySet[Any]]]


class PrecheckResult(NamedTuple):
    """The sweep's tasks that have work, identified by their query functions, and the database's time."""

    due: set[SweepQueryBuilder]
    at: datetime


def find_pending_work(finders: Sequence[SweepQueryBuilder], *, using: str) -> PrecheckResult:
    """Run the queries of all ``finders`` in one statement; return the finders whose queries have rows."""
    time = clock.select_now_sql(using) or "NULL"
    [(at, *found)] = _select_has_work(
        clock.statement_time(using), finders=tuple(finders), time=time, using=using
    )
    due = {finder for finder, has_row in zip(finders, found, strict=True) if has_row}
    return PrecheckResult(due, clock.read(using) if at is None else clock.parse_selected_now(at))


@compiled.cached_statement
def _select_has_work(
    at: Expression, *, finders: tuple[SweepQueryBuilder, ...], time: str, using: str
) -> Statement:
    # Select each query's first row. EXISTS would drop the ORDER BY that makes the query use its index.
    firsts = [
        [compile_select(rows.values_list("pk")[:1]) for rows in finder(at, using)] for finder in finders
    ]
    columns = (" OR ".join(f"({each.sql}) IS NOT NULL" for each in selects) for selects in firsts)
    params = [param for selects in firsts for each in selects for param in each.params]
    return Statement(f"SELECT {time}, {', '.join(columns)}", params, columns=())
