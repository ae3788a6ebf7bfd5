"""Tells whether a statement may have outlived its client.

A server goes on with a statement whose client has died, and outside a transaction it then commits. Nothing
shows whose statement it is, least of all behind a pooler. So any that is old enough counts.
"""

from django.db import connections, transaction

_ON_POSTGRES = """
    SELECT 1 FROM pg_stat_activity
     WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
       AND state = 'active' AND query_start <= clock_timestamp() - make_interval(secs => %s)
     LIMIT 1
"""

_ON_MYSQL = """
    SELECT 1 FROM information_schema.PROCESSLIST
     WHERE DB = DATABASE() AND ID <> CONNECTION_ID() AND COMMAND IN ('Query', 'Execute') AND TIME >= FLOOR(%s)
     LIMIT 1
"""


def has_statement_older_than(seconds: float, *, using: str) -> bool:
    """Whether another session of this database has been running one statement for at least this long."""
    connection = connections[using]
    if connection.vendor == "sqlite":  # its statements end with their process
        return False
    with transaction.atomic(using=using), connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            # Drop Django's ``assume_role``, which hides the statements of the login role's sessions.
            cursor.execute("SET LOCAL ROLE NONE")
        cursor.execute(_ON_POSTGRES if connection.vendor == "postgresql" else _ON_MYSQL, [seconds])
        return cursor.fetchone() is not None
