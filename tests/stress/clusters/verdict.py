"""Judges a run of the ledger by what its processes noted and what the database holds."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from itertools import accumulate, pairwise
from typing import Any

#: Each order has this many parents of one child, and so many of its limited jobs may run at once.
PARTS, AT_ONCE = 3, 2

type Note = dict[str, Any]


def find_faults(notes: list[Note], rows: dict[str, list[Any]]) -> dict[str, list[Any]]:
    """Return what has gone wrong, each kind with its cases."""
    orders = set(rows["orders"])
    entries = Counter(map(tuple, rows["entries"]))
    expected = Counter((ref, kind) for ref in orders for kind in ("paid", "booked"))
    parts, seen = defaultdict(dict), defaultdict(int)
    for note in _notes_of_kinds(notes, "part"):
        parts[note["ref"]].setdefault(note["number"], note["at"])
    for note in _notes_of_kinds(notes, "index"):
        seen[note["ref"]] = max(seen[note["ref"]], note["version"])
    totals = _notes_of_kinds(notes, "total")
    running = accumulate(1 if note["what"] == "in" else -1 for note in _notes_of_kinds(notes, "in", "out"))
    found = {
        "lost orders": {note["ref"] for note in _notes_of_kinds(notes, "ordered")} - orders,
        "entries too many": entries - expected,
        "entries missing": expected - entries,
        "not succeeded": rows["not succeeded"],
        "children missing": orders - {note["ref"] for note in totals},
        "children early": [
            note["ref"]
            for note in totals
            if sum(at < note["at"] for at in parts[note["ref"]].values()) < PARTS
        ],
        "attempts run twice": _find_duplicates(
            (note["ref"], note["number"], note["attempt"]) for note in _notes_of_kinds(notes, "part")
        ),
        "marked blocks run twice": _find_duplicates(note["ref"] for note in _notes_of_kinds(notes, "label")),
        "over the limit": [count for count in running if count > AT_ONCE],
        "keys with two jobs": _find_duplicates(rows["keys"]),
        "occurrences with two jobs": _find_duplicates(rows["occurrences"]),
        "edits that no job saw": [ref for ref, version in rows["versions"] if seen[ref] < version],
    }
    return {name: sorted(cases) for name, cases in found.items() if cases}


def longest_pause(notes: list[Note], *kinds: str) -> float:
    """Return the most seconds between two notes of these kinds."""
    return max(second["at"] - first["at"] for first, second in pairwise(_notes_of_kinds(notes, *kinds)))


def _notes_of_kinds(notes: list[Note], *kinds: str) -> list[Note]:
    return sorted((note for note in notes if note["what"] in kinds), key=lambda note: note["at"])


def _find_duplicates(values: Iterable[Any]) -> list[Any]:
    return [value for value, count in Counter(values).items() if count > 1]
