"""Where one connection writes at a time: threads of a worker take turns, and it rests for others."""

from __future__ import annotations

import sqlite3
import threading
from contextlib import closing, contextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.db import OperationalError, connection, connections, transaction

from django_backwave.core.protocol import Renewal, Scan
from django_backwave.store.database import sqlite_memory
from django_backwave.store.database.errors import is_lock_timeout
from django_backwave.store.database.locking import has_row_locks
from django_backwave.worker import heartbeat
from django_backwave.worker.database import sqlite
from django_backwave.worker.database.sqlite import PAUSE_PER_WAITED_SECOND, WriteLock, WriteThrottle
from tests.support.processes import run_command
from tests.worker.support import unstarted_worker

#: Seconds until what must happen has happened.
DEADLINE = 30.0


@pytest.fixture
def write_lock(monkeypatch):
    """A write lock as SQLite has it, whatever the database; the test says how long anybody waits for it."""
    monkeypatch.setattr(sqlite, "has_row_locks", lambda using: False)
    return WriteLock("default")


def start_thread(act):
    thread = threading.Thread(target=act, daemon=True)
    thread.start()
    return thread


def test_write_lock_serializes_threads(write_lock, monkeypatch):
    monkeypatch.setattr(sqlite, "LOCK_TIMEOUT_SECONDS", DEADLINE)
    order = []

    def second():
        with write_lock.hold():
            order.append("second")

    with write_lock.hold():
        thread = start_thread(second)
        thread.join(0.05)
        order.append("first")
    thread.join(DEADLINE)

    assert order == ["first", "second"]


def test_thread_proceeds_without_the_write_lock_after_the_timeout(write_lock, monkeypatch):
    """A write that hangs in the database must not stop the heartbeat."""
    monkeypatch.setattr(sqlite, "LOCK_TIMEOUT_SECONDS", 0.01)
    went_on = threading.Event()

    def second():
        with write_lock.hold():
            went_on.set()

    with write_lock.hold():
        thread = start_thread(second)
        assert went_on.wait(DEADLINE)
        thread.join(DEADLINE)
    monkeypatch.setattr(sqlite, "LOCK_TIMEOUT_SECONDS", DEADLINE)
    with write_lock.hold():
        pass


def test_the_lock_is_freed_by_an_error(write_lock):
    with pytest.raises(ZeroDivisionError), write_lock.hold():
        raise ZeroDivisionError

    assert not write_lock._lock.locked()


@pytest.mark.django_db
def test_write_lock_blocks_only_on_databases_without_row_locks():
    write_lock = WriteLock("default")
    inside = threading.Event()

    def second():
        with write_lock.hold():
            inside.set()

    with write_lock.hold():
        start_thread(second)
        assert inside.wait(DEADLINE if has_row_locks("default") else 0.05) is has_row_locks("default")


class WriteLockSpy:
    """A write lock that knows whether somebody has it."""

    def __init__(self):
        self.is_held = False

    @contextmanager
    def hold(self, *, within=None):
        self.is_held = True
        yield
        self.is_held = False


@pytest.fixture
def worker():
    with unstarted_worker(lease=1.0) as worker:
        yield worker


@pytest.mark.django_db
def test_heartbeat_and_poller_hold_the_write_lock_while_writing(worker, monkeypatch):
    worker._runtime.write_lock = WriteLockSpy()
    held = []
    monkeypatch.setattr(
        heartbeat,
        "renew",
        lambda *_, **__: held.append(("heartbeat", worker._runtime.write_lock.is_held)) or {},
    )
    monkeypatch.setattr(
        heartbeat, "register_worker", lambda **_: held.append(("row", worker._runtime.write_lock.is_held))
    )
    monkeypatch.setattr(
        worker._poller,
        "_execute_with_recovery",
        lambda _: held.append(("poller", worker._runtime.write_lock.is_held)) or [],
    )

    worker._heartbeat._beat()
    worker._runtime.poller_queue.submit(Scan(None))
    worker._poller._run_round()

    assert set(held) == {("heartbeat", True), ("row", True), ("poller", True)}
    assert not worker._runtime.write_lock.is_held


@pytest.mark.django_db
def test_the_heartbeat_waits_for_the_poller_only_as_long_as_the_leases_allow(worker, monkeypatch):
    """A lease counts from when its renewal was sent, not from when the wait began."""
    now, renewed = [100.0], []
    monkeypatch.setattr(heartbeat.clock, "monotonic", lambda: now[0])

    @contextmanager
    def held(*, within):
        renewed.append(within)
        now[0] += within
        yield

    worker._runtime.write_lock = SimpleNamespace(hold=held)
    monkeypatch.setattr(heartbeat, "renew", lambda *_, **__: {})
    monkeypatch.setattr(
        worker._attempts, "feed", lambda event: renewed.append(getattr(event, "sent_at", None))
    )

    worker._heartbeat._beat()

    # Two waits and one interval end before the lease does.
    assert renewed[0] * 2 + worker._runtime.heartbeat_timer.interval < 1.0
    assert renewed[1] == pytest.approx(100.0 + renewed[0])


@pytest.mark.django_db
def test_a_heartbeat_comes_again_soon_after_it_met_a_locked_row(worker, monkeypatch):
    now, rests = [100.0], []
    monkeypatch.setattr(heartbeat.clock, "monotonic", lambda: now[0])
    monkeypatch.setattr(worker._attempts, "feed", lambda event: None)

    def wait(seconds):
        rests.append(seconds)
        now[0] += seconds + 1e-6

    monkeypatch.setattr(worker._runtime.heartbeat_timer.wake_event, "wait", wait)
    for renewal in (Renewal.UNKNOWN, Renewal.RENEWED):
        monkeypatch.setattr(heartbeat, "renew", Mock(return_value={"a job": renewal}))
        worker._heartbeat._beat()
        worker._runtime.heartbeat_timer.wait(worker._heartbeat._beat_interval)

    assert rests == pytest.approx(
        [worker._runtime.heartbeat_timer.interval / 5, worker._runtime.heartbeat_timer.interval]
    )


@pytest.fixture
def manual_clock(monkeypatch):
    """A clock that a test moves."""
    now = [100.0]
    monkeypatch.setattr(sqlite.clock, "monotonic", lambda: now[0])
    return now


@pytest.mark.django_db(transaction=True)
@pytest.mark.only_on("sqlite")
def test_write_throttle_pauses_for_the_lock_hold_time_and_longer_after_contention(manual_clock):
    resting = WriteThrottle("default")

    def write():
        with transaction.atomic(), connection.cursor() as cursor:
            manual_clock[0] += 0.02
            cursor.execute("SELECT 1")
        manual_clock[0] += 5.0  # what is done with the answer

    with resting.measure_writes():
        manual_clock[0] += 5.0
    assert resting.pause_seconds() == 0.0  # nothing was written

    with resting.measure_writes():
        write()
    assert resting.pause_seconds() == pytest.approx(0.02)

    def slow_begin(run, sql, params, many, context):
        if sql.startswith("BEGIN"):
            manual_clock[0] += 0.1
        return run(sql, params, many, context)

    with resting.measure_writes(), connections["default"].execute_wrapper(slow_begin):
        write()
    assert resting.pause_seconds() == pytest.approx(0.02 + PAUSE_PER_WAITED_SECOND * 0.1)


@pytest.mark.slow
@pytest.mark.only_on("sqlite")
def test_drain_works_on_in_memory_sqlite_under_djangos_test_runner():
    settings = "tests.worker.in_memory_settings"

    process = run_command("test", "tests.worker.in_memory_tests", DJANGO_SETTINGS_MODULE=settings)

    assert process.code == 0, str(process)
    assert process.lines_with("Ran 1 test")


@pytest.mark.django_db
@pytest.mark.only_on("sqlite")
def test_in_memory_table_lock_wait_ends_at_the_connection_timeout():
    name = "file:waits?mode=memory&cache=shared"
    ours = connection.copy()
    ours.settings_dict |= {"NAME": name, "OPTIONS": {"timeout": 0.02}}
    sqlite_memory.enable_table_lock_waits()

    with closing(sqlite3.connect(name, uri=True)) as other, ours.cursor() as cursor, closing(ours.connection):
        other.execute("CREATE TABLE numbers (number)")
        other.execute("INSERT INTO numbers VALUES (1)")
        with pytest.raises(OperationalError) as raised:
            cursor.execute("SELECT * FROM numbers")

    assert is_lock_timeout(raised.value)
