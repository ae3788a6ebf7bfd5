"""The data for ``table.html``, a table whose rows become cards on a narrow screen."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any, NamedTuple

#: The CSS classes of columns.
TEXT_COLUMN = ""
COUNT_COLUMN = "bw-count"
BUTTONS_COLUMN = "bw-row-buttons"


class DetailRow(list[Any]):
    """The cells of a row that belongs to the ordinary row above it."""


class Table(NamedTuple):
    """A table for ``table.html``.

    ``columns`` maps each heading to its CSS class, and ``groups`` maps headings to a shared heading above
    them. ``empty`` is shown if there are no rows. ``note`` is shown above the rows, and ``more`` below them.
    """

    title: Any
    columns: dict[Any, str]
    rows: Sequence[Sequence[Any]]
    empty: str = ""
    more: str = ""
    note: str = ""
    groups: Mapping[Any, str] = {}

    def group_headings(self) -> list[tuple[str, int]]:
        """Return the shared headings, each with the number of columns that it spans."""
        headings = (self.groups.get(column, "") for column in self.columns)
        return [(heading, len(list(columns))) for heading, columns in groupby(headings)]

    def labelled(self) -> Iterator[tuple[bool, Any, list[tuple[str, str, str, Any]]]]:
        """Yield for each row whether it is a ``DetailRow``, its first cell, and its other cells.

        Those are (shared heading, heading, CSS class, value), because a card repeats the headings.
        """
        groups = [self.groups.get(column, "") for column in self.columns]
        for row in self.rows:
            cells = list(zip(groups, self.columns, self.columns.values(), row, strict=True))
            yield isinstance(row, DetailRow), row[0], cells[1:]
