"""Pages by key and not by number: no page costs more for lying deep, and nothing is ever counted."""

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
from django_backwave.models.fields import by_instant

#: How many rows a page looks at, at most, for conditions that no index serves.
WINDOW = 50_000


@dataclass(frozen=True, slots=True)
class Position:
    """A row's position in a walk: its instant, if the walk has one, and its primary key.

    A page after a ``closed`` position includes that row.
    """

    at: datetime | None
    pk: Any
    closed: bool = False

    def token(self) -> str:
        """Return the position as a page's address carries it."""
        at = "" if self.at is None else to_utc(self.at).isoformat().replace("+00:00", "Z")
        return f"{'=' if self.closed else ''}{at}~{self.pk}"

    @classmethod
    def parse(cls, token: str, model: type[Model], *, timed: bool) -> Position:
        """Read a token. Raises ValueError for a malformed one, or one of another kind of walk."""
        at, mark, pk = token.removeprefix("=").partition("~")
        if not mark or bool(at) is not timed or "\0" in pk:
            raise ValueError(f"no position: {token!r}")
        try:
            instant = to_utc(datetime.fromisoformat(at)) if at else None
            return cls(instant, model._meta.pk.to_python(pk), closed=token.startswith("="))
        except (OverflowError, ValidationError) as error:
            raise ValueError(f"no position: {token!r}") from error


@dataclass(frozen=True, slots=True, kw_only=True)
class Walk:
    """A way through rows along an index.

    It goes by the instant ``key``, or else by the primary key alone. Each track is a condition behind which
    an index gives that order; several tracks are merged. ``rest`` is what no index serves: it is
    looked for among the next ``WINDOW`` rows only. ``cut_at``: the tracks hold only so many of the rows.
    """

    key: str | None = None
    descending: bool = True
    tracks: tuple[Q, ...] = field(default_factory=lambda: (Q(),))
    rest: Q = field(default_factory=Q)
    cut_at: int | None = None

    def order(self, *, forward: bool) -> list[Any]:
        """Return what to order by, along the walk or back."""
        descending = self.descending is forward
        pk = "-pk" if descending else "pk"
        return [by_instant(self.key, descending=descending), pk] if self.key else [pk]

    def side(self, position: Position, *, beyond: bool, forward: bool) -> Q:
        """Return the condition for rows beyond a position, or for those up to and with it."""
        falling = (self.descending is forward) is beyond
        strict = "lt" if falling else "gt"
        by_key = Q(**{f"pk__{strict}{'' if beyond and not position.closed else 'e'}": position.pk})
        if self.key is None:
            return by_key
        # One bound on the instant alone, so that any database sees a range of its index.
        return Q(**{f"{self.key}__{strict}e": position.at}) & (
            Q(**{f"{self.key}__{strict}": position.at}) | by_key
        )

    def position(self, row: Model) -> Position:
        """Return a row's position."""
        return Position(getattr(row, self.key) if self.key else None, row.pk)

    def rank(self, position: Position) -> tuple[Any, Any]:
        """Return what positions of several tracks compare by."""
        return (None if position.at is None else to_utc(position.at), position.pk)


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """Rows in the walk's order, and where the pages before and after begin; None: nothing there.

    ``searched_to`` is set if the page is short only because the window ended there.
    """

    rows: Sequence[Any] = ()
    before: Position | None = None
    after: Position | None = None
    searched_to: Position | None = None


def read_page(
    rows: QuerySet[Any], walk: Walk, *, size: int, start: Position | None = None, forward: bool = True
) -> Page:
    """Return the page that begins beyond ``start``, or the one that ends before it."""
    found, stop = _read(rows, walk, size=size, start=start, forward=forward)
    if not forward and len(found) < size and stop is None:
        # The way back has reached the beginning: show the whole first page, if the window holds it.
        first_page = read_page(rows, walk, size=size)
        if first_page.searched_to is None:
            return first_page
    more = walk.position(found[size - 1]) if len(found) > size else stop
    searched_to = stop if len(found) <= size else None
    # The way back from an empty page begins with the very row at which this page began.
    back = walk.position(found[0]) if found else start and replace(start, closed=not start.closed)
    if forward:
        return Page(rows=found[:size], before=start and back, after=more, searched_to=searched_to)
    return Page(rows=found[:size][::-1], before=more, after=back, searched_to=searched_to)


def _read(
    rows: QuerySet[Any], walk: Walk, *, size: int, start: Position | None, forward: bool
) -> tuple[list[Any], Position | None]:
    """Return up to one row more than ``size``, and where the window ended if it did."""
    tracks = [rows.filter(track).order_by(*walk.order(forward=forward)) for track in walk.tracks]
    if start is not None:
        tracks = [track.filter(walk.side(start, beyond=True, forward=forward)) for track in tracks]
    stop = None
    if walk.rest:
        stop = _window_end(tracks, walk, forward=forward)
        if stop is not None:
            tracks = [track.filter(walk.side(stop, beyond=False, forward=forward)) for track in tracks]
        tracks = [track.filter(walk.rest) for track in tracks]
    found = _merged(rows, tracks, walk, size=size + 1, forward=forward) if tracks else []
    return found, stop


def _merged(
    rows: QuerySet[Any], tracks: Sequence[QuerySet[Any]], walk: Walk, *, size: int, forward: bool
) -> list[Any]:
    """Return the first rows of all tracks together."""
    if len(tracks) == 1:
        return list(tracks[0][:size])
    # Only keys are read of what may not be shown.
    places = _places([track[:size] for track in tracks], walk)
    places.sort(key=walk.rank, reverse=walk.descending is forward)
    found = {row.pk: row for row in rows.filter(pk__in=[place.pk for place in places[:size]])}
    shown = [(found[place.pk], place) for place in places[:size] if place.pk in found]
    for row, place in shown:
        # A worker may have changed the row since: keep its position.
        setattr(row, str(walk.key), place.at)
    return [row for row, _ in shown]


def _window_end(tracks: Sequence[QuerySet[Any]], walk: Walk, *, forward: bool) -> Position | None:
    """Return the nearest end of the tracks' shares of the window, None if all tracks end before."""
    if not tracks:
        return None
    last = max(1, WINDOW // len(tracks)) - 1
    ends = _places([track[last : last + 1] for track in tracks], walk)
    nearest = max if walk.descending is forward else min
    return nearest(ends, key=walk.rank) if ends else None


def _places(slices: Sequence[QuerySet[Any]], walk: Walk) -> list[Position]:
    """Return the positions of these slices' rows, in one round trip if the database can."""
    keys = [rows.values_list(*filter(None, (walk.key, "pk"))) for rows in slices]
    if connections[keys[0].db].features.supports_slicing_ordering_in_compound and len(keys) > 1:
        keys = [keys[0].union(*keys[1:], all=True)]
    return [Position(values[0] if walk.key else None, values[-1]) for each in keys for values in each]


class FirstPage(Paginator):  # type: ignore[type-arg] # not generic at run time
    """A paginator of one page that counts nothing, for Django's autocomplete."""

    @property
    def count(self) -> int:
        """Return the number of rows on the one page."""
        return len(self._rows)

    @property
    def num_pages(self) -> int:
        """Return 1."""
        return 1

    def page(self, number: Any) -> Any:
        """Return the one page, whichever is asked for."""
        return DjangoPage(self._rows, 1, self)

    @property
    def _rows(self) -> list[Any]:
        if "rows" not in vars(self):
            self.rows = list(self.object_list[: self.per_page])
        return self.rows
