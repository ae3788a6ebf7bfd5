"""On which databases a test runs.

A test runs on SQLite. It is repeated on a server if its folder or the marker `repeat_on` asks for that.
The marker `only_on` overrides both.
"""

from __future__ import annotations

from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]

SERVERS = ("postgres", "mysql")
DATABASES = ("sqlite", *SERVERS)

#: The code that these folders test has different statements or locks on each database.
REPEATED_FOLDERS = frozenset(
    TESTS / name
    for name in (
        "conformance",
        "features/steps",
        "kept",
        "monitoring",
        "operations",
        "performance",
        "store",
        "stress",
        "worker/database",
        "worker/recovery",
    )
)


def databases_of(test: pytest.Function, repeats: str = "marked") -> tuple[str, ...]:
    """Return the databases on which a test runs, for a value of the option `--repeats`."""
    if repeats == "none":
        return databases_of(test)[:1]
    if only_on := _marked_databases(test, "only_on"):
        return only_on
    if repeats == "all":
        return DATABASES
    if not uses_database(test):
        return ("sqlite",)
    if repeat_on := _marked_databases(test, "repeat_on"):
        return ("sqlite", *repeat_on)
    return ("sqlite",) if REPEATED_FOLDERS.isdisjoint(test.path.parents) else DATABASES


def uses_database(test: pytest.Function) -> bool:
    """Say whether a test can tell one database from another."""
    marked = test.get_closest_marker("django_db") or test.get_closest_marker("guarantee")
    return bool(marked or "django_db_setup" in test.fixturenames or getattr(test.cls, "databases", None))


def _marked_databases(test: pytest.Function, name: str) -> tuple[str, ...]:
    marker = test.get_closest_marker(name)
    if marker is None:
        return ()
    # A misspelt name would take the test out of every run.
    if not marker.args or not set(marker.args) <= set(DATABASES):
        raise pytest.UsageError(
            f"{test.nodeid} is marked {name}{marker.args}. Name one or more of {', '.join(DATABASES)}."
        )
    return tuple(database for database in DATABASES if database in marker.args)
