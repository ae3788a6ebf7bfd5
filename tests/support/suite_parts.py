"""Which test belongs to which part, and on which databases it runs; `run_suite.py` runs the parts.

first   `make test`: the guarantees' tests, the quick ones and the samples, in the modules of `first_part.py`
rest    `make test-rest`, and so `.ci/run`: all others, but for the next part
extra   `make test-extra`, and so `.ci/run --full`: tests marked `extra` or `extra_on`

Plain `pytest` runs the first part without its slow tests.

A *repeat* is a run on a server of a test that SQLite runs too.
pyproject.toml says what each mark means.
"""

from __future__ import annotations

import pytest

from tests.support.first_part import is_listed_for_first_part

FIRST, REST, EXTRA = "first", "rest", "extra"

#: Each test is in exactly one of these.
PARTS = (FIRST, REST, EXTRA)


def runs_on(item: pytest.Function, database: str) -> bool:
    """Say whether any part has a test on a database."""
    only_on = _databases(item, "only_on")
    if database in _databases(item, "not_on") or (only_on and database not in only_on):
        return False
    return database == "sqlite" or needs_database(item)


def needs_database(item: pytest.Function) -> bool:
    """Say whether a test can tell one database from another. Any other test runs on SQLite alone."""
    marked = any(map(item.get_closest_marker, ("django_db", "only_on", "guarantee", "process")))
    return marked or "django_db_setup" in item.fixturenames or bool(getattr(item.cls, "databases", None))


def part_of(item: pytest.Function, database: str) -> str:
    """Return the part that has a test on a database."""
    part = _part_by_marks(item, database)
    return REST if part == FIRST and not is_listed_for_first_part(item.path, database) else part


def _part_by_marks(item: pytest.Function, database: str) -> str:
    marked = item.get_closest_marker
    repeat = database != "sqlite" and runs_on(item, "sqlite")
    slow = marked("slow") and not marked("sample")
    # A test stays in the plain run where no other database stands in, and on SQLite if `make test` has it.
    can_wait = slow and runs_on(item, "postgres") if database == "sqlite" else repeat
    if marked("guarantee"):
        return REST if marked("rest") else FIRST
    if marked("extra") or (can_wait and database in _databases(item, "extra_on")):
        return EXTRA
    if repeat:
        return FIRST if marked("first") and not marked("slow") else REST
    return REST if slow or (marked("rest") and not marked("sample")) else FIRST


def is_quick(item: pytest.Function, database: str) -> bool:
    """Say whether plain `pytest` runs a test on a database."""
    in_first_part = runs_on(item, database) and part_of(item, database) == FIRST
    return in_first_part and not item.get_closest_marker("slow")


def _databases(item: pytest.Function, mark: str) -> tuple[str, ...]:
    marker = item.get_closest_marker(mark)
    return marker.args if marker else ()
