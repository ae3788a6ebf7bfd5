"""The verdict on a ledger notices each kind of fault. It needs no cluster."""

import pytest

from tests.stress.clusters.verdict import find_faults, longest_pause


def valid_notes_and_rows():
    notes = [
        {"what": "ordered"},
        *({"what": "part", "number": number, "attempt": 1} for number in range(3)),
        *({"what": what} for what in ("total", "label", "in", "in", "out", "in")),
        {"what": "index", "version": 1},
    ]
    rows = {
        "orders": ["a"],
        "entries": [["a", "paid"], ["a", "booked"]],
        "not succeeded": [],
        "keys": ["once:1"],
        "occurrences": ["noon"],
        "versions": [["a", 1]],
    }
    return [{"ref": "a", "at": at, **note} for at, note in enumerate(notes)], rows


def add_note(what, **more):
    return lambda notes, _: notes.append({"what": what, "ref": "a", "at": 99, **more})


def add_row(table, row):
    return lambda _, rows: rows[table].append(row)


FAULTS = {
    "lost orders": add_note("ordered", ref="b"),
    "entries too many": add_row("entries", ["a", "paid"]),
    "entries missing": lambda _, rows: rows["entries"].pop(),
    "not succeeded": add_row("not succeeded", "pay"),
    "children missing": lambda notes, _: notes.pop(4),
    "children early": add_note("total", at=2.5),
    "attempts run twice": add_note("part", number=0, attempt=1),
    "marked blocks run twice": add_note("label"),
    "over the limit": add_note("in"),
    "keys with two jobs": add_row("keys", "once:1"),
    "occurrences with two jobs": add_row("occurrences", "noon"),
    "edits that no job saw": add_row("versions", ["a", 2]),
}


@pytest.mark.parametrize("name", FAULTS)
def test_a_fault_is_noticed(name):
    notes, rows = valid_notes_and_rows()
    assert find_faults(notes, rows) == {}

    FAULTS[name](notes, rows)

    assert list(find_faults(notes, rows)) == [name]


def test_longest_pause_counts_only_the_given_event_kinds():
    notes, _ = valid_notes_and_rows()

    assert longest_pause(notes, "ordered", "total", "label") == 4
