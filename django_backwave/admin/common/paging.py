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

#: The maximum number of rows that one page scans for conditions that have no index.
MAX_SCANNED_ROWS = 50_000


@dataclass(frozen=True, slots=True)
class Position:
    """A row's place in the sort order: its timestamp (if the order has one) and its primary key.

    A page that starts at a ``closed`` position includes that row. Otherwise it starts after the row.
    """

    at: datetime | None
    pk: Any
    closed: bool = False

    def to_token(self) -> str:
        """Encode the position for a page's URL."""
        at = "" if self.at is None else to_utc(self.at).isoformat().replace("+00:00", "Z")
        return f"{'=' if self.closed else ''}{at}~{self.pk}"

    @classmethod
    def parse(cls, token: str, model: type[Model], *, timed: bool) -> Position:
        """Decode a token. Raises ValueError if it is malformed, or was made for another sort order."""
        at, separator, pk = token.removeprefix("=").partition("~")
        if not separator or bool(at) is not timed or "\0" in pk:
            raise ValueError(f"no position: {token!r}")
        try:
            instant = to_utc(datetime.fromisoformat(at)) if at else None
            return cls(instant, model._meta.pk.to_python(pk), closed=token.startswith("="))
        except (OverflowError, ValidationError) as error:
            raise ValueError(f"no position: {token!r}") from error


@dataclass(frozen=True, slots=True, kw_only=True)
class IndexWalk:
    """Describes how to page through rows in the order of an index.

    Attributes:
        key: The timestamp column to sort by, before the primary key. None sorts by primary key alone.
        descending: The direction of the sort.
        tracks: Conditions that each select an index range in that order. Several ranges are merged.
        unindexed: The conditions that have no index. Each page tests them on ``MAX_SCANNED_ROWS`` rows only.
        cut_at: If set, the tracks cover only this many of the matching rows.
    """

    key: str | None = None
    descending: bool = True
    tracks: tuple[Q, ...] = field(default_factory=lambda: (Q(),))
    unindexed: Q = field(default_factory=Q)
    cut_at: int | None = None

    def ordering(self, *, forward: bool) -> list[Any]:
        """Return the arguments for ``order_by()``, for paging forward or backward."""
        descending = self.descending is forward
        pk = "-pk" if descending else "pk"
        return [timestamp_order(self.key, descending=descending), pk] if self.key else [pk]

    def keyset_condition(self, position: Position, *, beyond: bool, forward: bool) -> Q:
        """Return the condition for the rows ``beyond`` a position, or for those up to and including it."""
        falling = (self.descending is forward) is beyond
        strict = "lt" if falling else "gt"
        is_exclusive = beyond and not position.closed
        by_key = Q(**{f"pk__{strict}" if is_exclusive else f"pk__{strict}e": position.pk})
        if self.key is None:
            return by_key
        # The separate bound on the timestamp lets every database use a range scan of the index.
        return Q(**{f"{self.key}__{strict}e": position.at}) & (
            Q(**{f"{self.key}__{strict}": position.at}) | by_key
        )

    def position_of(self, row: Model) -> Position:
        """Return a row's position."""
        return Position(getattr(row, self.key) if self.key else None, row.pk)

    def sort_key(self, position: Position) -> tuple[Any, Any]:
        """Return the sort key by which positions from several tracks are merged."""
        return (None if position.at is None else to_utc(position.at), position.pk)


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """One page of rows, with the positions of the previous and next pages (None if there is no such page).

    ``searched_to`` is set if the page is short only because the scan reached ``MAX_SCANNED_ROWS``.
    """

    rows: Sequence[Any] = ()
    before: Position | None = None
    after: Position | None = None
    searched_to: Position | None = None


def read_page(
    rows: QuerySet[Any], walk: IndexWalk, *, size: int, start: Position | None = None, forward: bool = True
) -> Page:
    """Return the page that begins beyond ``start``, or the one that ends before it."""
    found, stop = _read_rows(rows, walk, size=size, start=start, forward=forward)
    if not forward and len(found) < size and stop is None:
        # Paging backward has reached the start. Show a full first page, if one scan can fill it.
        first_page = read_page(rows, walk, size=size)
        if first_page.searched_to is None:
            return first_page
    more = walk.position_of(found[size - 1]) if len(found) > size else stop
    searched_to = stop if len(found) <= size else None
    # From an empty page, paging back starts with the row at which this page started.
    back = walk.position_of(found[0]) if found else start and replace(start, closed=not start.closed)
    if forward:
        return Page(rows=found[:size], before=start and back, after=more, searched_to=searched_to)
    return Page(rows=found[:size][::-1], before=more, after=back, searched_to=searched_to)


def _read_rows(
    rows: QuerySet[Any], walk: IndexWalk, *, size: int, start: Position | None, forward: bool
) -> tuple[list[Any], Position | None]:
    """Return up to ``size + 1`` rows, and the position where the scan stopped if it reached its cap."""
    tracks = [rows.filter(track).order_by(*walk.ordering(forward=forward)) for track in walk.tracks]
    if start is not None:
        tracks = [
            track.filter(walk.keyset_condition(start, beyond=True, forward=forward)) for track in tracks
        ]
    stop = None
    if walk.unindexed:
        stop = _find_scan_end(tracks, walk, forward=forward)
        if stop is not None:
            tracks = [
                track.filter(walk.keyset_condition(stop, beyond=False, forward=forward)) for track in tracks
            ]
        tracks = [track.filter(walk.unindexed) for track in tracks]
    found = _merge_tracks(rows, tracks, walk, size=size + 1, forward=forward) if tracks else []
    return found, stop


def _merge_tracks(
    rows: QuerySet[Any], tracks: Sequence[QuerySet[Any]], walk: IndexWalk, *, size: int, forward: bool
) -> list[Any]:
    """Merge the tracks, and return the first ``size`` rows."""
    if len(tracks) == 1:
        return list(tracks[0][:size])
    # Read only the positions first, and then load only the rows that will be shown.
    positions = _read_positions([track[:size] for track in tracks], walk)
    positions.sort(key=walk.sort_key, reverse=walk.descending is forward)
    found = {row.pk: row for row in rows.filter(pk__in=[each.pk for each in positions[:size]])}
    shown = [(found[each.pk], each) for each in positions[:size] if each.pk in found]
    for row, position in shown:
        # A worker may have changed the row between the two queries, so restore the timestamp it sorted by.
        setattr(row, str(walk.key), position.at)
    return [row for row, _ in shown]


def _find_scan_end(tracks: Sequence[QuerySet[Any]], walk: IndexWalk, *, forward: bool) -> Position | None:
    """Return the position where the scan must stop, or None if every track ends before its cap.

    The tracks share ``MAX_SCANNED_ROWS`` equally, and the first track to use up its share stops the scan.
    """
    if not tracks:
        return None
    last = max(1, MAX_SCANNED_ROWS // len(tracks)) - 1
    ends = _read_positions([track[last : last + 1] for track in tracks], walk)
    nearest = max if walk.descending is forward else min
    return nearest(ends, key=walk.sort_key) if ends else None


def _read_positions(slices: Sequence[QuerySet[Any]], walk: IndexWalk) -> list[Position]:
    """Return the positions of the rows in sliced querysets, with one UNION query if the database can."""
    keys = [rows.values_list(*filter(None, (walk.key, "pk"))) for rows in slices]
    if connections[keys[0].db].features.supports_slicing_ordering_in_compound and len(keys) > 1:
        keys = [keys[0].union(*keys[1:], all=True)]
    return [Position(values[0] if walk.key else None, values[-1]) for each in keys for values in each]


class FirstPagePaginator(Paginator):  # type: ignore[type-arg] # not generic at run time
    """A paginator for Django's autocomplete that returns only the first page, and so needs no COUNT."""

    @property
    def count(self) -> int:
        """Return the number of rows on the first page."""
        return len(self._rows)

    @property
    def num_pages(self) -> int:
        """Return 1."""
        return 1

    def page(self, number: Any) -> Any:
        """Return the first page, whatever number is requested."""
        return DjangoPage(self._rows, 1, self)

    @property
    def _rows(self) -> list[Any]:
        if "rows" not in vars(self):
            self.rows = list(self.object_list[: self.per_page])
        return self.rows
