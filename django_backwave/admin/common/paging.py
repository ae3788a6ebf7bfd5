"""Keyset pagination: a deep page costs no more than the first one, and rows are never counted."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any

from django.core.exceptions import ValidationError
from django.core.paginator import Page as DjangoPage
from django.core.paginator import Paginator
from django.db import connections
from django.db.models import Model, Q, QuerySet

from django_backwave.base.timestamps import to_utc
from django_backwave.models.fields import timestamp_order

#: If a filter can't use an index, at most this many rows are examined to fill one page.
MAX_SCANNED_ROWS = 50_000


@dataclass(frozen=True, slots=True)
class RowPosition:
    """A row's place in the sort order: its timestamp (if the order has one) and its primary key.

    A page that starts at an ``inclusive`` position contains that row. Otherwise it starts after the row.
    """

    at: datetime | None
    pk: Any
    inclusive: bool = False

    def to_url_token(self) -> str:
        """Encode the position for a page's URL."""
        at = "" if self.at is None else to_utc(self.at).isoformat().replace("+00:00", "Z")
        return f"{'=' if self.inclusive else ''}{at}~{self.pk}"

    @classmethod
    def parse(cls, token: str, model: type[Model], *, timed: bool) -> RowPosition:
        """Decode a token. Raises ValueError if it is malformed, or was made for another sort order."""
        at, separator, pk = token.removeprefix("=").partition("~")
        if not separator or bool(at) is not timed or "\0" in pk:
            raise ValueError(f"no position: {token!r}")
        try:
            timestamp = to_utc(datetime.fromisoformat(at)) if at else None
            return cls(timestamp, model._meta.pk.to_python(pk), inclusive=token.startswith("="))
        except (OverflowError, ValidationError) as error:
            raise ValueError(f"no position: {token!r}") from error


@dataclass(frozen=True, slots=True, kw_only=True)
class PaginationPlan:
    """Describes how to page through rows in the order of an index.

    Attributes:
        key: The timestamp column to sort by, before the primary key. None sorts by primary key alone.
        descending: The direction of the sort.
        index_ranges: Conditions that each select rows which an index can return in this order, such as
            the ready jobs of one queue and priority. The rows of all ranges are merged into one list.
        unindexed: The conditions that have no index. Each page tests them on ``MAX_SCANNED_ROWS`` rows only.
        truncated_at: If set, the index ranges cover only this many of the matching rows.
    """

    key: str | None = None
    descending: bool = True
    index_ranges: tuple[Q, ...] = field(default_factory=lambda: (Q(),))
    unindexed: Q = field(default_factory=Q)
    truncated_at: int | None = None

    def order_by_arguments(self, *, forward: bool) -> list[Any]:
        """Return the arguments for ``order_by()``, for paging forward or backward."""
        descending = self.descending is forward
        pk = "-pk" if descending else "pk"
        return [timestamp_order(self.key, descending=descending), pk] if self.key else [pk]

    def keyset_condition(self, position: RowPosition, *, beyond: bool, forward: bool) -> Q:
        """Return the condition that compares a row's sort key with ``position``.

        If ``beyond`` is true, it selects the rows after the position, in the direction of paging. Otherwise
        it selects the rows up to and including the position.
        """
        falling = (self.descending is forward) is beyond
        strict = "lt" if falling else "gt"
        is_exclusive = beyond and not position.inclusive
        by_key = Q(**{f"pk__{strict}" if is_exclusive else f"pk__{strict}e": position.pk})
        if self.key is None:
            return by_key
        # Written as "time >= x AND (time > x OR pk > y)". The first term lets every database use a range
        # scan of the index, which it might not do for an OR alone.
        return Q(**{f"{self.key}__{strict}e": position.at}) & (
            Q(**{f"{self.key}__{strict}": position.at}) | by_key
        )

    def position_of(self, row: Model) -> RowPosition:
        """Return a row's place in the sort order: its timestamp, if sorted by one, and its primary key."""
        return RowPosition(getattr(row, self.key) if self.key else None, row.pk)

    def sort_key(self, position: RowPosition) -> tuple[Any, Any]:
        """Return a (timestamp, primary key) tuple, for sorting rows from several index ranges in Python."""
        return (None if position.at is None else to_utc(position.at), position.pk)


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """One page of rows, with the positions of the previous and next pages (None if there is no such page).

    If the page is not full only because ``MAX_SCANNED_ROWS`` rows were examined, ``searched_to`` is the
    position of the last of these rows. More matches may follow it.
    """

    rows: Sequence[Any] = ()
    before: RowPosition | None = None
    after: RowPosition | None = None
    searched_to: RowPosition | None = None


def read_page(
    rows: QuerySet[Any],
    plan: PaginationPlan,
    *,
    size: int,
    start: RowPosition | None = None,
    forward: bool = True,
) -> Page:
    """Return the page of rows that follow ``start``, or that precede it if ``forward`` is false."""
    found, stop = _read_page_rows(rows, plan, size=size, start=start, forward=forward)
    if not forward and len(found) < size and stop is None:
        # Paging backward has reached the top of the list with too few rows for a page. Show the real first
        # page instead, unless filling it would mean examining more than MAX_SCANNED_ROWS.
        first_page = read_page(rows, plan, size=size)
        if first_page.searched_to is None:
            return first_page
    more = plan.position_of(found[size - 1]) if len(found) > size else stop
    searched_to = stop if len(found) <= size else None
    # An empty page has no row for its link back. Use this page's start position instead, and flip whether
    # that row is included, so that paging back neither skips nor repeats it.
    back = plan.position_of(found[0]) if found else start and replace(start, inclusive=not start.inclusive)
    if forward:
        return Page(rows=found[:size], before=start and back, after=more, searched_to=searched_to)
    return Page(rows=found[:size][::-1], before=more, after=back, searched_to=searched_to)


def _read_page_rows(
    rows: QuerySet[Any], plan: PaginationPlan, *, size: int, start: RowPosition | None, forward: bool
) -> tuple[list[Any], RowPosition | None]:
    """Return up to ``size + 1`` rows, where the extra row shows that there is another page.

    Also return the position at which ``MAX_SCANNED_ROWS`` stopped the search, or None if it didn't.
    """
    querysets = [
        rows.filter(each).order_by(*plan.order_by_arguments(forward=forward)) for each in plan.index_ranges
    ]
    if start is not None:
        querysets = [
            each.filter(plan.keyset_condition(start, beyond=True, forward=forward)) for each in querysets
        ]
    stop = None
    if plan.unindexed:
        stop = _find_last_row_to_scan(querysets, plan, forward=forward)
        if stop is not None:
            querysets = [
                each.filter(plan.keyset_condition(stop, beyond=False, forward=forward)) for each in querysets
            ]
        querysets = [each.filter(plan.unindexed) for each in querysets]
    found = (
        _merge_sorted_querysets(rows, querysets, plan, size=size + 1, forward=forward) if querysets else []
    )
    return found, stop


def _merge_sorted_querysets(
    rows: QuerySet[Any], querysets: Sequence[QuerySet[Any]], plan: PaginationPlan, *, size: int, forward: bool
) -> list[Any]:
    """Merge several querysets that have the same sort order, and return the first ``size`` rows."""
    if len(querysets) == 1:
        return list(querysets[0][:size])
    # Read only the sort keys from each queryset first, and then load the full rows that will be shown.
    positions = _read_row_positions([queryset[:size] for queryset in querysets], plan)
    positions.sort(key=plan.sort_key, reverse=plan.descending is forward)
    found = {row.pk: row for row in rows.filter(pk__in=[each.pk for each in positions[:size]])}
    shown = [(found[each.pk], each) for each in positions[:size] if each.pk in found]
    for row, position in shown:
        # A worker may have changed the row's timestamp between the two queries. Restore the value that the
        # row was sorted by, because the links to the neighbouring pages are built from it.
        setattr(row, str(plan.key), position.at)
    return [row for row, _ in shown]


def _find_last_row_to_scan(
    querysets: Sequence[QuerySet[Any]], plan: PaginationPlan, *, forward: bool
) -> RowPosition | None:
    """Return the position of the last row that this page may examine, or None if it may examine all rows.

    Each queryset may contribute an equal share of ``MAX_SCANNED_ROWS``. The result is the first position, in
    sort order, at which one of them has used up its share.
    """
    if not querysets:
        return None
    last = max(1, MAX_SCANNED_ROWS // len(querysets)) - 1
    ends = _read_row_positions([queryset[last : last + 1] for queryset in querysets], plan)
    nearest = max if plan.descending is forward else min
    return nearest(ends, key=plan.sort_key) if ends else None


def _read_row_positions(slices: Sequence[QuerySet[Any]], plan: PaginationPlan) -> list[RowPosition]:
    """Return the sort key of each row in the sliced querysets, with one UNION query if the database can."""
    keys = [rows.values_list(*filter(None, (plan.key, "pk"))) for rows in slices]
    if connections[keys[0].db].features.supports_slicing_ordering_in_compound and len(keys) > 1:
        keys = [keys[0].union(*keys[1:], all=True)]
    return [RowPosition(values[0] if plan.key else None, values[-1]) for each in keys for values in each]


class FirstPagePaginator(Paginator):  # type: ignore[type-arg] # not generic at run time
    """A paginator for Django's autocomplete that returns only the first page, and so needs no COUNT."""

    @property
    def count(self) -> int:
        """Return the number of rows on the first page."""
        return len(self._first_page_rows)

    @property
    def num_pages(self) -> int:
        """Return 1."""
        return 1

    def page(self, number: Any) -> Any:
        """Return the first page, whatever number is requested."""
        return DjangoPage(self._first_page_rows, 1, self)

    @property
    def _first_page_rows(self) -> list[Any]:
        if "rows" not in vars(self):
            self.rows = list(self.object_list[: self.per_page])
        return self.rows
