"""Keeps a snapshot open for as long as a worker runs, as `pg_dump` does."""

from __future__ import annotations

import os
from functools import cache

import psycopg

from benchmarks.apps import database_url


@cache  # which also keeps the connection alive
def hold_snapshot_if_asked() -> psycopg.Connection | None:
    """Open the snapshot if BENCH_SNAPSHOT is set. The server then can't remove old versions of rows."""
    if not os.environ.get("BENCH_SNAPSHOT"):
        return None
    connection = psycopg.connect(database_url(), autocommit=True)
    connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
    return connection
