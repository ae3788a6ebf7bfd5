"""Which test belongs to which part, and on which databases it runs; `tests/run.py` runs the parts.

first       `make test`: all quick tests, all that hold a guarantee, and the slow ones marked `sample`
computing   the other slow tests that start no process
waiting     the other tests that start processes
processes   all tests that start processes, those of `first` too; for finding unsteady ones
"""

from __future__ import annotations

from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parent

FIRST, COMPUTING, WAITING, PROCESSES = "first", "computing", "waiting", "processes"

#: Each test is in exactly one of these.
WHOLE = (FIRST, COMPUTING, WAITING)

#: Files and folders that run on some databases only.
WHERE = {
    # These know no database, so once is enough.
    ("sqlite",): (
        "browser",
        "chaos/test_checker.py",
        "commands/test_manifest.py",
        "core",
        "docs",
        "example/test_demo.py",
        "example/test_gateway.py",
        "example/test_shop.py",
        "fuzz/test_payload.py",
        "monitoring/test_prometheus.py",
        "monitoring/test_traces.py",
        "test_architecture.py",
        "test_benchmarks.py",
        "test_mutate.py",
        "test_packaging.py",
        "test_parts.py",
        "test_report.py",
        "test_run.py",
        "testing/test_plugin.py",
        "typing",
    ),
    # These are about RabbitMQ, and the other tests with a broker run on PostgreSQL too.
    ("postgres",): ("bridge/test_link.py",),
    # These are about a worker's threads and processes. MySQL takes the same paths there as SQLite.
    ("sqlite", "postgres"): (
        "worker/test_annotations.py",
        "worker/test_async.py",
        "worker/test_farewell.py",
        "worker/test_memory.py",
        "worker/test_pauses.py",
        "worker/test_reload.py",
        "worker/test_schemas.py",
        "worker/test_supervisor.py",
        "worker/test_time_outs.py",
    ),
}


def runs_on(file: Path, database: str) -> bool:
    """Say whether a file or folder is collected on a database."""
    name = file.relative_to(TESTS).as_posix() if file.is_relative_to(TESTS) else ""
    return all(database in databases or name not in names for databases, names in WHERE.items())


def needs_database(item: pytest.Function) -> bool:
    """Say whether a test can tell one database from another. Any other test runs on SQLite alone."""
    marked = any(map(item.get_closest_marker, ("django_db", "only_on", "guarantee", "process")))
    return marked or "django_db_setup" in item.fixturenames or bool(getattr(item.cls, "databases", None))


def belongs(item: pytest.Item, part: str) -> bool:
    """Say whether a test is in a part."""
    marked = item.get_closest_marker
    if part == PROCESSES:
        return bool(marked("process"))
    if not marked("slow") or marked("guarantee") or marked("sample"):
        return part == FIRST
    return part == (WAITING if marked("process") else COMPUTING)
