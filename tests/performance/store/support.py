"""Counts the rows that a database reads."""

from contextlib import contextmanager

from django.db import connection

READ = {
    "postgresql": "SELECT relname, seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables",
    "mysql": "SHOW SESSION STATUS LIKE 'Handler_read%'",
}


@contextmanager
def counting_rows_read():
    """Count the rows that are read, and on SQLite tens of instructions."""
    counts = []
    if connection.vendor == "sqlite":
        connection.connection.set_progress_handler(lambda: counts.append(1), 10)
        yield counts
        connection.connection.set_progress_handler(None, 0)
        return
    with connection.cursor() as cursor:
        cursor.execute(READ[connection.vendor])
        counts += (-int(row[1] or 0) for row in cursor.fetchall())
        yield counts
        cursor.execute(READ[connection.vendor])
        counts += (int(row[1] or 0) for row in cursor.fetchall())
