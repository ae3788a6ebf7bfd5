"""Checks of the server: dead rows, old transactions, id counters, its clock, notifications and cluster."""

import time
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any

from django.db import connections

from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.monitoring.doctor.results import (
    CheckLimits,
    CheckResult,
    Severity,
    Unavailable,
    format_count,
)
from django_backwave.monitoring.reads import why
from django_backwave.monitoring.reads.waits.locks import is_write_lock_held_for
from django_backwave.store.database import clock, cluster, id_counters, notify
from django_backwave.store.database.cluster import (
    MULTI_WRITER_RISK,
    SINGLE_NODE_ADVICE,
    SINGLE_PRIMARY_ADVICE,
    Cluster,
)
from django_backwave.store.database.open_transactions import needs_commit

_STATS_ROLE_REMEDY = "The check needs the role pg_read_all_stats."

#: The seconds that autovacuum may need to get to the jobs' table. Younger dead rows are not reported.
_AUTOVACUUM_DELAY_SECONDS = 300.0

#: The most dead row versions that PostgreSQL usually has after one job's updates.
_DEAD_ROWS_PER_JOB = 4

_DEAD_ROWS_SQL = "SELECT n_dead_tup, n_live_tup FROM pg_stat_user_tables WHERE relid = %s::regclass"

# Returns the age of the oldest open transaction, and the number of sessions that this user may not inspect.
# Prepared transactions are read separately, because they belong to no session.
_POSTGRES_TRANSACTIONS_SQL = """
    SELECT extract(epoch FROM clock_timestamp() - min(began))::float8, count(*) FILTER (WHERE hidden)
      FROM (SELECT xact_start AS began, xact_start IS NULL AND state IS NULL AS hidden
              FROM pg_stat_activity
             WHERE datname = current_database() AND pid <> pg_backend_pid()
               AND coalesce(backend_type, 'client backend') = 'client backend'
             UNION ALL
            SELECT prepared, false FROM pg_prepared_xacts WHERE database = current_database()) open
"""

# Returns the age of the oldest open transaction. The current time is converted to the server's time zone,
# because ``trx_started`` is in that zone, whatever this session's time zone is.
_INNODB_TRANSACTIONS_SQL = """
    SELECT max(timestampdiff(SECOND, trx_started, convert_tz(utc_timestamp(), '+00:00', 'SYSTEM')))
      FROM information_schema.innodb_trx WHERE trx_mysql_thread_id <> connection_id()
"""
_INNODB_HISTORY_SQL = (
    "SELECT count FROM information_schema.innodb_metrics WHERE name = 'trx_rseg_history_len'"
)
_MARIADB_HISTORY_SQL = "SHOW GLOBAL STATUS LIKE 'Innodb_history_list_length'"

# Returns the number of asynchronous standbys, and the number whose state this user may not see.
# Backups and logical subscribers are excluded: they also replicate, but are never promoted in a failover.
_STANDBYS_SQL = """
    SELECT count(*) FILTER (WHERE sync_state IN ('async', 'potential') AND state <> 'backup'),
           count(*) FILTER (WHERE sync_state IS NULL)
      FROM pg_stat_replication
     WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid AND slot_type = 'logical')
"""


def check_dead_rows(limits: CheckLimits, *, using: str) -> Iterator[CheckResult]:
    """Report a jobs' table that is not vacuumed, or an InnoDB history that is not purged."""
    vendor = connections[using].vendor
    if vendor == "postgresql":
        yield from _check_dead_tuples(limits, using)
    elif vendor == "mysql":
        yield from _check_undo_history(limits, using)
    else:
        raise Unavailable("SQLite keeps no dead rows")


def _check_dead_tuples(limits: CheckLimits, using: str) -> Iterator[CheckResult]:
    table = connections[using].ops.quote_name(Job._meta.db_table)
    dead, live = _fetch_row(using, _DEAD_ROWS_SQL, [table]) or (0, 0)
    share = dead / max(1, dead + live)
    if dead >= limits.dead_rows and share > limits.dead_share and not _are_dead_rows_recent(dead, using):
        yield CheckResult(
            check="dead-rows",
            severity=Severity.WARNING,
            text=f"{share:.0%} of the jobs' table are dead rows ({dead:,} of {dead + live:,}).",
            remedy="Look for an old transaction that blocks vacuum; make autovacuum of this table more "
            f"eager, or run VACUUM {table}.",
        )


def _are_dead_rows_recent(dead: int, using: str) -> bool:
    """Whether recently succeeded jobs account for the dead rows, as they do after a large batch."""
    since, needed = (
        clock.add_seconds(clock.read(using), -_AUTOVACUUM_DELAY_SECONDS),
        dead // _DEAD_ROWS_PER_JOB,
    )
    recent_jobs = Job.objects.using(using).filter(state=JobState.SUCCEEDED.value, finished_at__gt=since)
    return recent_jobs[needed:].exists()


def _check_undo_history(limits: CheckLimits, using: str) -> Iterator[CheckResult]:
    is_mariadb = getattr(connections[using], "mysql_is_mariadb", False)
    row = _fetch_row(using, _MARIADB_HISTORY_SQL if is_mariadb else _INNODB_HISTORY_SQL)
    if row is None:
        raise Unavailable("the server does not count InnoDB's history list")
    length = int(row[-1])
    if length > limits.history_length:
        yield CheckResult(
            check="dead-rows",
            severity=Severity.WARNING,
            text=f"InnoDB's history list is {length:,} records long.",
            remedy="Look for an old transaction that blocks the purge.",
        )


def check_open_transactions(
    limits: CheckLimits, *, using: str, now: datetime | None = None
) -> Iterator[CheckResult]:
    """Report a transaction that has been open for so long that dead rows accumulate."""
    vendor = connections[using].vendor
    if vendor == "sqlite":
        yield from _check_write_lock(limits.timeout, using, now)
        return
    row = _fetch_row(
        using, _POSTGRES_TRANSACTIONS_SQL if vendor == "postgresql" else _INNODB_TRANSACTIONS_SQL
    )
    oldest, *hidden = row or (None,)
    if oldest is not None and oldest > limits.transaction_age:
        yield CheckResult(
            check="open-transactions",
            severity=Severity.WARNING,
            text=f"A transaction has been open for {oldest:,.0f} s.",
            remedy="End it: while it lasts no dead row is removed, and claims slow down.",
        )
    elif any(hidden):
        raise Unavailable(
            f"{format_count(hidden[0], 'session')} of other users cannot be seen", _STATS_ROLE_REMEDY
        )


def _check_write_lock(seconds: float, using: str, now: datetime | None) -> Iterator[CheckResult]:
    if needs_commit(connections[using]):
        raise Unavailable("SQLite's write lock cannot be tried inside a transaction")
    if is_write_lock_held_for(seconds, using=using):
        lock = why.write_lock_reason(seconds, now, using=using)
        severity = Severity.WARNING if lock.act else Severity.NOTE
        yield CheckResult(check="open-transactions", severity=severity, text=lock.text, remedy=lock.remedy)


def check_id_counters(*, using: str) -> Iterator[CheckResult]:
    """Report tables whose new rows would get ids that are taken, or below those of older rows."""
    lagging, unreadable = id_counters.inspect_counters(using=using)
    if lagging:
        yield CheckResult(
            check="id-counters",
            severity=Severity.ERROR,
            text=f"The id counter is behind the rows of {', '.join(lagging)}, so steps may run again, "
            "sequences may lose their order, and attempts may be missing from the history.",
            remedy=id_counters.describe_remedy(using),
        )
    elif unreadable:
        tables = format_count(len(unreadable), "table")
        raise Unavailable(
            f"this user may not read the rows or the id counters of {tables}, such as {unreadable[0]}",
            "The check needs the privilege SELECT on this app's tables and their sequences.",
        )


def check_clock(limits: CheckLimits, *, using: str) -> Iterator[CheckResult]:
    """Report a host whose clock differs from the database's."""
    if connections[using].vendor == "sqlite":
        raise Unavailable("SQLite has no clock but this host's")
    skew = clock.host_clock_skew(using)
    side = "ahead of" if skew > 0 else "behind"
    if abs(skew) > limits.clock:
        yield CheckResult(
            check="clock",
            severity=Severity.WARNING,
            text=f"This host's clock is {abs(skew):,.1f} s {side} the database's.",
            remedy="Synchronise both with NTP: the database's clock decides when a job is due.",
        )


def check_notify_queue(limits: CheckLimits, *, using: str) -> Iterator[CheckResult]:
    """Report a PostgreSQL NOTIFY queue that is filling up.

    As a side effect, the query makes PostgreSQL free the notifications that all listeners have read.
    """
    if connections[using].vendor != "postgresql" or not notify.is_enabled():
        return
    share = notify.queue_usage(using)
    if share >= limits.notify_share:
        yield CheckResult(
            check="notify-queue",
            severity=Severity.WARNING,
            text=f"The server's NOTIFY queue is {share:.0%} full. When it is full, enqueues cannot commit.",
            remedy="End the session that listens and does not read; the server's log names it from 50% on."
            " Then run the doctor again, which frees the queue.",
        )


def check_standbys(*, using: str) -> Iterator[CheckResult]:
    """Report standbys that may lack the latest commits when they are promoted."""
    vendor = connections[using].vendor
    if vendor == "mysql":
        raise Unavailable("only PostgreSQL is asked for its standbys")
    behind, hidden = (_fetch_row(using, _STANDBYS_SQL) if vendor == "postgresql" else None) or (0, 0)
    if behind:
        yield CheckResult(
            check="standbys",
            severity=Severity.NOTE,
            text=f"{format_count(behind, 'standby streams', 'standbys stream')} asynchronously: "
            "a failover may lose the latest jobs, and run finished ones again.",
            remedy="If that must not happen, promote only a standby in synchronous_standby_names.",
        )
    elif hidden:
        raise Unavailable(f"the state of {format_count(hidden, 'standby')} is hidden", _STATS_ROLE_REMEDY)


def _fetch_row(using: str, sql: str, params: Sequence[Any] = ()) -> tuple[Any, ...] | None:
    with connections[using].cursor() as cursor:
        cursor.execute(sql, params)
        row: tuple[Any, ...] | None = cursor.fetchone()
        return row


def check_cluster_writers(*, using: str) -> Iterator[CheckResult]:
    """Report a MySQL group or a Galera cluster in which other nodes take writes too."""
    match cluster.detect_cluster(using):
        case Cluster.MULTI_PRIMARY_GROUP:
            text = f"The group is in multi-primary mode: {MULTI_WRITER_RISK}."
            yield CheckResult(
                check="writers", severity=Severity.ERROR, text=text, remedy=SINGLE_PRIMARY_ADVICE
            )
        case Cluster.GALERA:
            yield _check_galera_commits(using)


def _check_galera_commits(using: str) -> CheckResult:
    before = cluster.read_remote_commits(using)
    time.sleep(cluster.MIN_SAMPLE_SECONDS)
    if count := cluster.count_remote_commits(before, cluster.read_remote_commits(using)):
        severity = Severity.WARNING
        text = (
            f"Other Galera nodes made at least {format_count(count, 'commit')} in "
            f"{cluster.MIN_SAMPLE_SECONDS:g} s. If they write to this database, {MULTI_WRITER_RISK}."
        )
    else:
        severity = Severity.NOTE
        text = f"This is a Galera node. No other was seen to commit in {cluster.MIN_SAMPLE_SECONDS:g} s."
    return CheckResult(check="writers", severity=severity, text=text, remedy=SINGLE_NODE_ADVICE)
