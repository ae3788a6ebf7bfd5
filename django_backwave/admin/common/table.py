"""What ``table.html`` shows: a table whose rows become cards in a narrow window."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

#: The classes of columns.
TEXT, COUNT, BUTTONS = "", "bw-count", "bw-row-buttons"


class Table(NamedTuple):
    """``columns`` has each heading with its class. ``empty`` replaces no rows, and ``more`` follows them."""

    title: Any
    columns: dict[Any, str]
    rows: Sequence[Sequence[Any]]
    empty: str = ""
    more: str = ""

    def labelled(self) -> Iterator[tuple[Any, list[tuple[str, str, Any]]]]:
        """Yield each row's head, and its cells with their columns: a card repeats the headings."""
        for row in self.rows:
            yield row[0], list(zip(self.columns, self.columns.values(), row, strict=True))[1:]
