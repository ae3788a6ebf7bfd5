"""A table of jobs that one statement fills, for tests of plans over many rows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from django.db import connection

from django_backwave.models import Job
from tests.support.fresh_databases import use_fresh_database

JOB_TABLE = Job._meta.db_table


@contextmanager
def filled_job_table(statements: Mapping[str, str]) -> Iterator[None]:
    """Use a fresh database, fill its table by the vendor's statement, and gather statistics."""
    with use_fresh_database():
        with connection.cursor() as cursor:
            cursor.execute(statements[connection.vendor])
            cursor.execute(f"VACUUM ANALYZE {JOB_TABLE}" if connection.vendor == "postgresql" else "ANALYZE")
        yield
