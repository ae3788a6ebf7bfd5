"""Where one connection writes at a time: threads of a worker take turns, and it rests for others."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.db import connection, connections, transaction

from django_backwave.core.protocol import Renewal, Scan
from django_backwave.store.database.locking import has_row_locks
from django_backwave.worker import heart
from django_backwave.worker.database import courtesy
from django_backwave.worker.database.courtesy import PER_WAIT, Courtesy, Turn
from tests.worker.support import idle_worker

#: Seconds until what must happen has happened.
DEADLINE = 30.0


@pytest.fixture
def turn(monkeypatch):
    """A turn as SQLite has it, whatever the database; the test says how long anybody waits for it."""
    monkeypatch.setattr(courtesy, "has_row_locks", lambda using: False)
    return Turn("default")


def in_thread(act):
    thread = threading.Thread(target=act, daemon=True)
    thread.start()
    return thread


def test_one_writes_after_the_other(turn, monkeypatch):
    monkeypatch.setattr(courtesy, "PATIENCE", DEADLINE)
    order = []

    def second():
        with turn.taken():
            order.append("second")

    with turn.taken():
        thread = in_thread(second)
        thread.join(0.05)
        order.append("first")
    thread.join(DEADLINE)

    assert order == ["first", "second"]


def test_who_has_waited_long_enough_goes_on_without_a_turn(turn, monkeypatch):
    """A write that hangs in the database must not stop the heartbeat."""
    monkeypatch.setattr(courtesy, "PATIENCE", 0.01)
    went_on = threading.Event()

    def second():
        with turn.taken():
            went_on.set()

    with turn.taken():
        thread = in_thread(second)
        assert went_on.wait(DEADLINE)
        thread.join(DEADLINE)
    monkeypatch.setattr(courtesy, "PATIENCE", DEADLINE)
    with turn.taken():
        pass


def test_a_turn_ends_with_an_error(turn):
    with pytest.raises(ZeroDivisionError), turn.taken():
        raise ZeroDivisionError
    with turn.taken():
        pass


@pytest.mark.django_db
def test_nobody_waits_where_rows_have_locks():
    turn = Turn("default")
    inside = threading.Event()

    def second():
        with turn.taken():
            inside.set()

    with turn.taken():
        in_thread(second)
        assert inside.wait(DEADLINE if has_row_locks("default") else 0.05) is has_row_locks("default")


class Spy:
    """A turn that knows whether somebody has it."""

    def __init__(self):
        self.held = False

    @contextmanager
    def taken(self, *, within=None):
        self.held = True
        yield
        self.held = False


@pytest.fixture
def worker():
    with idle_worker(lease=1.0) as worker:
        yield worker


@pytest.mark.django_db
def test_the_heart_and_the_pump_write_in_their_turns(worker, monkeypatch):
    worker.turn = Spy()
    held = []
    monkeypatch.setattr(heart, "renew", lambda *_, **__: held.append(("heart", worker.turn.held)) or {})
    monkeypatch.setattr(heart, "announce", lambda **_: held.append(("row", worker.turn.held)))
    monkeypatch.setattr(worker.pump, "_carry_out", lambda _: held.append(("pump", worker.turn.held)) or [])

    worker.heart._beat()
    worker.pump.submit(Scan(None))
    worker.pump._round()

    assert set(held) == {("heart", True), ("row", True), ("pump", True)}
    assert not worker.turn.held


@pytest.mark.django_db
def test_the_heart_waits_for_the_pump_only_as_long_as_the_leases_allow(worker, monkeypatch):
    """A lease counts from when its renewal was sent, not from when the wait began."""
    now, renewed = [100.0], []
    monkeypatch.setattr(heart.clock, "monotonic", lambda: now[0])

    @contextmanager
    def taken(*, within):
        renewed.append(within)
        now[0] += within
        yield

    worker.turn = SimpleNamespace(taken=taken)
    monkeypatch.setattr(heart, "renew", lambda *_, **__: {})
    monkeypatch.setattr(worker, "feed", lambda event: renewed.append(getattr(event, "sent_at", None)))

    worker.heart._beat()

    # Two waits and one interval end before the lease does.
    assert renewed[0] * 2 + worker.heart.interval < 1.0
    assert renewed[1] == pytest.approx(100.0 + renewed[0])


@pytest.mark.django_db
def test_the_heart_beats_again_soon_after_it_met_a_locked_row(worker, monkeypatch):
    now, rests = [100.0], []
    monkeypatch.setattr(heart.clock, "monotonic", lambda: now[0])
    monkeypatch.setattr(worker, "feed", lambda event: None)

    def wait(seconds):
        rests.append(seconds)
        now[0] += seconds + 1e-6

    monkeypatch.setattr(worker.heart._wake, "wait", wait)
    for renewal in (Renewal.UNKNOWN, Renewal.RENEWED):
        monkeypatch.setattr(heart, "renew", Mock(return_value={"a job": renewal}))
        worker.heart._beat()
        worker.heart._rest()

    assert rests == pytest.approx([worker.heart.interval / 5, worker.heart.interval])


@pytest.fixture
def ticking(monkeypatch):
    """A clock that a test moves."""
    now = [100.0]
    monkeypatch.setattr(courtesy.clock, "monotonic", lambda: now[0])
    return now


@pytest.mark.django_db(transaction=True)
@pytest.mark.only_on("sqlite")
def test_it_rests_as_long_as_it_had_the_lock_and_longer_after_a_wait(ticking):
    resting = Courtesy("default")

    def write():
        with transaction.atomic(), connection.cursor() as cursor:
            ticking[0] += 0.02
            cursor.execute("SELECT 1")
        ticking[0] += 5.0  # what is done with the answer

    with resting.writing():
        ticking[0] += 5.0
    assert resting.rest() == 0.0  # nothing was written

    with resting.writing():
        write()
    assert resting.rest() == pytest.approx(0.02)

    def slow_begin(run, sql, params, many, context):
        if sql.startswith("BEGIN"):
            ticking[0] += 0.1
        return run(sql, params, many, context)

    with resting.writing(), connections["default"].execute_wrapper(slow_begin):
        write()
    assert resting.rest() == pytest.approx(0.02 + PER_WAIT * 0.1)
