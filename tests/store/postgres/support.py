"""For tests of the plans that PostgreSQL keeps for a connection."""

from __future__ import annotations

from django.db import connections

from django_backwave.core.states import JobState
from tests.support.query_plans import JOB_TABLE

INSERT_MANY_JOBS = f"""
    INSERT INTO {JOB_TABLE} (id, name, queue, priority, payload, enqueued_at, due_at, max_attempts,
        backoff_base, backoff_cap, backoff_jitter, attempt, failures, cause, state, worker, lease_expires_at)
    SELECT gen_random_uuid(), 'shop.send_receipt', 'default', n % 3, '{{}}', now(),
           now() - '1 hour'::interval, 3, 2, 300, 0.2, n % 2, 0, '',
           CASE n % 2 WHEN 0 THEN {JobState.READY} ELSE {JobState.RUNNING} END,
           CASE n % 2 WHEN 0 THEN '' ELSE 'host:1:a' END,
           CASE n % 2 WHEN 1 THEN now() + '1 hour'::interval END
      FROM generate_series(1, 20000) n
"""  # noqa: S608


def prepared_statements(using):
    """Return the names that the server keeps for a connection, each with the times that it used its plan."""
    with connections[using].cursor() as cursor:
        cursor.execute("SELECT name, generic_plans FROM pg_prepared_statements")
        return dict(cursor.fetchall())
