"""The job with two ORM queries, for queues that don't set up Django. As a script, it adds the rows."""

from __future__ import annotations

import os

ENABLED = "BENCH_ORM_JOB" in os.environ

if ENABLED:  # otherwise these queues run without Django
    import django

    django.setup()

    from django.db import connection

    from benchmarks.project.models import ACCOUNT_COUNT, Account, aincrement_balance, increment_balance

    __all__ = ["aincrement_balance", "increment_balance"]


def create_accounts() -> None:
    """Create the table that the job reads and writes."""
    with connection.schema_editor() as editor:
        editor.create_model(Account)
    Account.objects.bulk_create(Account(pk=number + 1) for number in range(ACCOUNT_COUNT))


if __name__ == "__main__":
    create_accounts()
