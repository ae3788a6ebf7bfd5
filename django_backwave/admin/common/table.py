"""The data for ``table.html``, a table whose rows become cards on a narrow screen."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

#: The CSS classes of columns.
TEXT_COLUMN = ""
COUNT_COLUMN = "bw-count"
BUTTONS_COLUMN = "bw-row-buttons"


class Table(NamedTuple):
    """A table for ``table.html``.

    ``columns`` maps each heading to its CSS class. ``empty`` is shown if there are no rows, and ``more`` is
    shown below the rows.
    """

    title: Any
    columns: dict[Any, str]
    rows: Sequence[Sequence[Any]]
    empty: str = ""
    more: str = ""

    def labelled(self) -> Iterator[tuple[Any, list[tuple[str, str, Any]]]]:
        """Yield each row's first cell, and the others as (heading, CSS class, value) for the card layout."""
        for row in self.rows:
            yield row[0], list(zip(self.columns, self.columns.values(), row, strict=True))[1:]
