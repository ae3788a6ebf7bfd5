"""Threads that really race, and strangers who hold row locks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Barrier, BrokenBarrierError, Event
from time import monotonic
from typing import Any

import pytest
from django.db import connection, connections, transaction

from django_backwave.core.protocol import Report, SettleVerdict
from django_backwave.core.work import Claimed
from django_backwave.models import Job
from django_backwave.store.database.locking import has_row_locks
from tests.support.factories import second_connection, settle_reports
from tests.support.processes import wait_until

WAIT_TIMEOUT = 60.0  # seconds until a race that hangs is given up


def needs_row_locks() -> None:
    """Skip a test about two open transactions where only one can write at a time.

    Use it only in a folder that is repeated on the servers. Elsewhere, mark the test with `only_on`.
    """
    if not has_row_locks("default"):
        pytest.skip("needs row locks")


def run_concurrently(*calls: Callable[[], Any]) -> list[Any]:
    """Make all calls at one instant, each in a thread of its own, and return their results."""
    return [result for [result] in race_in_rounds(1, *(lambda _, call=call: call() for call in calls))]


def race_in_rounds(rounds: int, *calls: Callable[[int], Any]) -> list[list[Any]]:
    """Make all calls at one instant with 0, then with 1 …; return a list of results for each call.

    Each has its own thread and so its own connection. If one fails, the race ends with that error.
    """
    barrier = Barrier(len(calls))

    def run(call: Callable[[int], Any]) -> list[Any]:
        try:
            results = []
            for number in range(rounds):
                barrier.wait(WAIT_TIMEOUT)
                began = monotonic()
                results.append(call(number))
                assert monotonic() - began < WAIT_TIMEOUT, f"{call} hung in round {number}"
            return results
        except BaseException:
            barrier.abort()
            raise
        finally:
            connections.close_all()

    with ThreadPoolExecutor(len(calls)) as pool:
        futures = [pool.submit(run, call) for call in calls]
    # A broken barrier only says that another thread has failed.
    for future in sorted(futures, key=lambda each: isinstance(each.exception(), BrokenBarrierError)):
        future.result()
    return [future.result() for future in futures]


@contextmanager
def rows_locked(*jobs: Job | Claimed) -> Iterator[None]:
    """Hold the locks of jobs' rows in a stranger's transaction."""
    needs_row_locks()
    ids = [job.job_id if isinstance(job, Claimed) else job.pk for job in jobs]
    with second_connection() as other, transaction.atomic(using=other):
        rows = Job.objects.using(other).filter(pk__in=ids).select_for_update()
        assert len(rows) == len(ids)
        yield


def run_behind_transaction(first: Callable[[str], Any], then: Callable[[], Any]) -> Any:
    """Return what `then` gives if it comes while the transaction of `first` is open, and must wait."""
    started = Event()

    def run() -> Any:
        try:
            started.set()
            return then()
        finally:
            connections.close_all()

    with second_connection() as other, ThreadPoolExecutor(1) as pool:
        with transaction.atomic(using=other):
            first(other)
            future = pool.submit(run)
            assert started.wait(WAIT_TIMEOUT)
            wait_until(lambda: has_lock_waiters() or future.done())
            assert not future.done(), "the call did not wait"
        return future.result(WAIT_TIMEOUT)


def has_lock_waiters(at_least: int = 1) -> bool:
    """Tell whether so many transactions of this database wait for a lock, after a moment."""
    match connection.vendor:
        case "sqlite":
            return True  # It cannot be seen there; but nobody can write before the transaction ends.
        case "postgresql":
            _query_scalar("SELECT pg_stat_clear_snapshot()")  # or a transaction would keep its first answer
            look = (
                "SELECT count(*) FROM pg_stat_activity, (SELECT pg_sleep(0.02)) AS pause"
                " WHERE datname = current_database() AND wait_event_type = 'Lock'"
            )
            return _query_scalar(look) >= at_least
        case _:
            look = (
                "SELECT count(*) FROM information_schema.innodb_trx"
                " JOIN information_schema.processlist ON id = trx_mysql_thread_id"
                " WHERE trx_state = 'LOCK WAIT' AND db = database()"
            )
            with fresh_transactions():
                return _query_scalar(look) >= at_least


@contextmanager
def fresh_transactions() -> Iterator[None]:
    """Give MySQL's list of transactions, as it is now, to whoever reads it first within.

    The server makes it anew only for one who asks when nobody has for 0.1 s, about whatever database: test
    processes beside each other take turns, or neither would ever see anything new.
    """
    if connection.vendor != "mysql":
        yield
        return
    assert _query_scalar("SELECT get_lock('backwave: who waits', 60)") == 1
    try:
        _query_scalar("SELECT sleep(0.12)")
        yield
    finally:
        _query_scalar("SELECT release_lock('backwave: who waits')")


def _query_scalar(sql: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


def settle_with_retries(report: Report, **options: Any) -> SettleVerdict:
    """Settle a report as a worker does: again and again while its row is locked."""
    while (verdict := settle_reports(report, **options)[0]) is SettleVerdict.LOCKED:
        pass
    return verdict
