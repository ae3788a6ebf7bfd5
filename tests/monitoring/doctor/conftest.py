"""The doctor reads the server's statistics, which a test's rollback doesn't reset."""

import pytest
from django.db import connection

from django_backwave.models import Job


@pytest.fixture(scope="module", autouse=True)
def vacuumed_tables(django_db_setup, django_db_blocker):
    """Remove the dead rows that earlier tests have left, because the doctor would warn of them."""
    if connection.vendor == "postgresql":
        with django_db_blocker.unblock(), connection.cursor() as cursor:
            cursor.execute("SELECT pg_stat_force_next_flush()")
            cursor.execute(f"VACUUM {Job._meta.db_table}")
