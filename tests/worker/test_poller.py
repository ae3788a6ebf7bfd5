"""The poller's rounds: whatever it is busy with, it hears of what happens, and shows that it lives."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from django.db import OperationalError, connection

from django_backwave.core.driver.chores import SWEEP
from django_backwave.core.protocol import Scan, Withdrawn
from django_backwave.worker import clock
from tests.worker.support import idle_worker


@pytest.mark.django_db
def test_answers_that_order_commands_without_end_do_not_keep_it_from_its_rounds(monkeypatch):
    """This happens when the database is so slow that each report is overdue when the last is written."""
    heard = []
    with idle_worker() as worker:
        poller, queue = worker._poller, worker._runtime.poller_queue
        carried = []

        def carry_out(command):
            carried.append(command)
            assert len(carried) < 9, "it does one command after the other, and hears of nothing"
            queue.submit(command)
            return []

        monkeypatch.setattr(poller, "_carry_out", carry_out)
        monkeypatch.setattr(worker._attempts, "feed", heard.append)
        queue.submit(Scan(None))
        for number in range(3):
            queue.put(Withdrawn(float(number), []))
            poller.round_at = 0.0

            poller._round()

            assert heard[-1] == Withdrawn(float(number), [])
            assert poller.round_at > 0


@pytest.mark.django_db(transaction=True)
def test_no_connection_rests_through_a_back_off(monkeypatch):
    """A command that follows a failed one opens a connection, which may be ended before the next try."""
    now = clock.monotonic() - 10
    monkeypatch.setattr(clock, "monotonic", lambda: now)
    monkeypatch.setattr("django_backwave.worker.poller.scan", Mock(side_effect=OperationalError("ended")))
    with idle_worker() as worker:

        def do(*commands):
            for command in commands:
                worker._runtime.poller_queue.submit(command)
            while worker._runtime.poller_queue.commands:
                worker._poller._round()

        do(Scan(None), SWEEP)
        assert connection.connection is None

        monkeypatch.setattr(clock, "monotonic", lambda: now + 10)
        do(SWEEP)
        assert connection.connection is not None
