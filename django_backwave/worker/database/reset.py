"""Resets a slot's connections from one job to the next, as Django does between requests.

Unlike in a request, a connection outlives the job even when CONN_MAX_AGE is 0, and costs no round trip per
job. It is closed after a few seconds without use. Behind a pooler, CONN_MAX_AGE does apply, because the
pooler's other clients may be waiting for the session.
"""

import time
from collections.abc import Callable
from typing import Any

from django.db import connections

from django_backwave.core.work import Claimed
from django_backwave.logs import get_logger
from django_backwave.store.database.open_transactions import has_raw_transaction, is_connection_lost
from django_backwave.worker import clock
from django_backwave.worker.database import (
    connect_timeout,
    external_pooler,
    session_changes,
    slot_connections,
)
from django_backwave.worker.database import connections as known
from django_backwave.worker.database.reconnect import replace_connection

logger = get_logger("worker")

#: How long a slot that gets no connection sleeps before it hands its job back.
NO_CONNECTION_PAUSE_SECONDS = 1.0


class ConnectionReset:
    """Resets one thread's connections. The thread may query only between ``before_job`` and ``after_job``."""

    def __init__(self) -> None:
        self._used_at = self._queried_at = clock.monotonic()
        self._seen_suspect_cutoff = known.suspect_cutoff()
        self._refused_alias: str | None = None  # the jobs' database, if the last job got no connection to it

    def before_job(self, needed: str | None = None, job: Claimed | None = None) -> bool:
        """Replace connections that are dead or suspect, and return whether the job may begin.

        ``needed`` is an alias that must be connected before the job begins. If the slot's last job got no
        connection, that alias is required for any job. Otherwise the slot would fail job after job, faster
        than the other slots can run them. ``job`` is the job that is about to begin.
        """
        slot_connections.take_back_lent()
        if clock.monotonic() - self._used_at >= known.HEALTH_CHECK_AFTER_SECONDS:
            _drop_connections_unless(known.is_usable)
        if self._seen_suspect_cutoff != (doubted_at := known.suspect_cutoff()):
            self._seen_suspect_cutoff = doubted_at
            for connection in known.open_in_this_thread():
                # A pool, which a consumer may use, doesn't reveal the age of its connections.
                if known.needs_replacement(connection) or connection.settings_dict["OPTIONS"].get("pool"):
                    replace_connection(connection.alias)
        if (needed := self._refused_alias or needed) is not None and not _try_connect(needed, job):
            time.sleep(NO_CONNECTION_PAUSE_SECONDS)
            return False
        self._refused_alias = None
        session_changes.begin_tracking()
        return True

    def after_job(self, *, failed_on: str | None = None, lend: bool = True) -> None:
        """Roll back what the handler left open, and replace connections that are old or have had errors.

        ``failed_on``: the alias of the jobs' database, if the attempt has failed or was released.
        ``lend``: whether to offer the connections to other threads afterwards.
        """
        self._used_at = clock.monotonic()
        used, unreusable = session_changes.end_tracking()
        open_ones = known.open_in_this_thread()
        if used:
            self._queried_at = self._used_at
        failed = failed_on is not None
        kept = [each for each in open_ones if self._keep_or_recycle(each, each in unreusable, failed=failed)]
        if failed_on is not None:
            connection = connections[failed_on]
            if connection.connection is None and connection.errors_occurred:
                self._refused_alias = failed_on
        if lend and open_ones:
            slot_connections.lend(kept if kept == open_ones else known.open_in_this_thread())

    def _keep_or_recycle(self, connection: Any, is_unreusable: bool, *, failed: bool) -> bool:
        """Close or replace a connection that the next job should not get. Return True if it was kept."""
        # A server that a switchover has made read-only still responds, and would fail job after job.
        is_suspect = failed and connection.errors_occurred
        if not _passes_check(_is_clean, connection) or is_unreusable:
            known.drop_connection(connection.alias)
        elif not is_suspect and self._should_close(connection):
            connection.close()
        elif is_suspect or known.needs_replacement(connection) or _has_reached_max_age(connection):
            replace_connection(connection.alias)
        else:
            return True
        return False

    def _should_close(self, connection: Any) -> bool:
        if (
            connection.settings_dict["CONN_MAX_AGE"] == 0
            and connection.alias in external_pooler.pooled_aliases
        ):
            return True
        # The slot may be busy, but with jobs that don't query.
        long_ago = self._used_at - known.IDLE_TIMEOUT_SECONDS
        is_unused = self._queried_at <= long_ago and known.opened_at(connection) <= long_ago
        return is_unused and connection.vendor != "sqlite"

    def lend(self) -> None:
        """Offer this thread's connections to other threads. Don't query until the next ``before_job``."""
        slot_connections.lend(known.open_in_this_thread())


def close_all() -> None:
    """Close the connections of a slot's thread."""
    slot_connections.take_back_lent()
    slot_connections.close_idle(spares=True)
    connections.close_all()


def _drop_connections_unless(is_fit: Callable[[Any], bool]) -> None:
    for connection in known.open_in_this_thread():
        if not _passes_check(is_fit, connection):
            known.drop_connection(connection.alias)


def _passes_check(is_fit: Callable[[Any], bool], connection: Any) -> bool:
    try:
        return is_fit(connection)
    except Exception:  # any call on a dead connection may raise
        return False


def _try_connect(alias: str, job: Claimed | None) -> bool:
    try:
        with connect_timeout.override(
            connect_timeout.for_unstarted_job(job)
            if job
            else connect_timeout.ConnectWait(connect_timeout.BRIEF_SECONDS)
        ):
            connections[alias].ensure_connection()
    except Exception:  # a receiver of ``connection_created`` may raise anything
        return False
    return True


def _is_clean(connection: Any) -> bool:
    """Return whether the next job could use a connection as it is."""
    if is_connection_lost(connection):
        return False
    if connection.in_atomic_block or not connection.autocommit or has_raw_transaction(connection):
        logger.warning(
            "action=transaction_left_open database=%s: rolled back; a handler must commit or roll back its "
            "transaction",
            connection.alias,
        )
        return False
    connection.queries_log.clear()
    if connection.errors_occurred:
        connection.errors_occurred = False
        return bool(connection.is_usable())
    return True


def _has_reached_max_age(connection: Any) -> bool:
    close_at = connection.close_at if connection.settings_dict["CONN_MAX_AGE"] else None
    return close_at is not None and clock.monotonic() >= close_at
