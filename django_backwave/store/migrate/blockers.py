"""Finds and describes the database session that blocks a migration."""

from contextlib import suppress
from typing import NamedTuple

from django.db import DatabaseError, connections

from django_backwave.base.durations import format_duration
from django_backwave.store.database.locking import is_postgres


class Session(NamedTuple):
    """A session of the database server. Fields that the database user may not see are None."""

    id: int
    user: str | None
    program: str | None
    host: str | None
    seconds: float | None  # the age of its transaction
    certain: bool  # False where the server doesn't say who holds the lock


# Finds the oldest session that blocks a change of the table. For an index build, that is any session with an
# old snapshot or a write lock. Transactions younger than a second are normal traffic, and are left out.
# PostgreSQL may hide the age of another user's transaction. It then counts as two seconds old, so that it
# ranks above sessions that only queued behind the migration.
_POSTGRES = """
    SELECT a.pid, a.usename::text,
           COALESCE(NULLIF(a.application_name, ''), NULLIF(a.backend_type, 'client backend')),
           host(a.client_addr), extract(epoch FROM clock_timestamp() - a.xact_start)::float8, true
      FROM pg_stat_activity a
     WHERE a.datname = current_database() AND a.pid <> pg_backend_pid()
       AND (a.xact_start < clock_timestamp() - interval '1 second') IS NOT FALSE
       AND (%(index)s AND a.backend_xmin IS NOT NULL AND a.usename IS NOT NULL OR EXISTS (
            SELECT FROM pg_locks l
             WHERE l.pid = a.pid AND l.granted AND l.relation = to_regclass(quote_ident(%(table)s))
               AND NOT (%(index)s AND l.mode IN ('AccessShareLock', 'RowShareLock'))))
     ORDER BY COALESCE(a.xact_start, clock_timestamp() - interval '2 seconds') LIMIT 1
"""

_AGE = "TIMESTAMPDIFF(SECOND, x.trx_started, CONVERT_TZ(NOW(), @@SESSION.time_zone, 'SYSTEM'))"

# Finds the session that holds the table's lock. MariaDB records that only with its performance schema on.
_MYSQL_HOLDER = f"""
    SELECT t.processlist_id, t.processlist_user, NULL, t.processlist_host, {_AGE} AS age, true
      FROM performance_schema.metadata_locks l
      JOIN performance_schema.threads t ON t.thread_id = l.owner_thread_id
      LEFT JOIN information_schema.innodb_trx x ON x.trx_mysql_thread_id = t.processlist_id
     WHERE l.object_schema = DATABASE() AND l.object_name = %(table)s AND l.lock_status = 'GRANTED'
       AND t.processlist_id <> CONNECTION_ID() AND COALESCE({_AGE}, t.processlist_time) >= 1
     ORDER BY COALESCE(age, t.processlist_time) DESC LIMIT 1
"""

_MYSQL_OLDEST = f"""
    SELECT p.id, p.user, NULL, p.host, {_AGE}, false
      FROM information_schema.innodb_trx x
      JOIN information_schema.processlist p ON p.id = x.trx_mysql_thread_id
     WHERE p.id <> CONNECTION_ID() AND {_AGE} >= 1
     ORDER BY p.db <=> DATABASE() DESC, x.trx_started LIMIT 1
"""


def find_blocker(table: str, *, index: bool, using: str) -> Session | None:
    """Return the oldest session that holds up a change of a table, or the build of an ``index`` on it."""
    for sql in [_POSTGRES] if is_postgres(using) else [_MYSQL_HOLDER, _MYSQL_OLDEST]:
        # The database user may lack the privilege to read these views.
        with suppress(DatabaseError), connections[using].cursor() as cursor:
            cursor.execute(sql, {"table": table, "index": index})
            if row := cursor.fetchone():
                return Session(*row)
    return None


def describe_session(session: Session | None) -> str:
    """Describe a session in words that can end a sentence."""
    if session is None:
        return "a session that the server does not name"
    facts = [
        session.user and f"user {session.user}",
        session.program,
        session.host and f"from {session.host}",
        session.seconds is not None and f"in a transaction for {format_duration(session.seconds)}",
    ]
    named = f"session {session.id} ({', '.join(fact for fact in facts if fact) or 'of the server'})"
    return named if session.certain else f"another session, probably {named}"


def describe_remedy(session: Session | None, using: str) -> str:
    """Return a sentence on how to find or end the blocking session."""
    postgres = is_postgres(using)
    privilege = "the role pg_read_all_stats" if postgres else "the PROCESS privilege"
    if session is None:
        where = "pg_stat_activity and pg_prepared_xacts" if postgres else "information_schema.innodb_trx"
        return f"A user with {privilege} finds the open transactions in {where}."
    end = f"SELECT pg_terminate_backend({session.id})" if postgres else f"KILL {session.id}"
    hidden = f" It takes {privilege} to see what it does." if session.seconds is None else ""
    return f"Let that transaction finish, or check what it does and end it with {end}.{hidden}"
