"""Between two atomic writes, the job's row stays free for long enough that a heartbeat finds it so."""

from unittest.mock import Mock

import pytest

from django_backwave.features.steps import row_lock_pacer


@pytest.mark.parametrize(
    ("commit_seconds", "work_seconds", "waits"),
    [(0.03, 0.001, [0.009]), (0.001, 0.001, []), (9.0, 0.0, [row_lock_pacer.MAX_WAIT_SECONDS])],
    ids=["slow commit", "quick commit", "blocked write"],
)
def test_only_a_write_soon_after_a_slow_commit_waits(monkeypatch, commit_seconds, work_seconds, waits):
    clock, slept = Mock(monotonic=Mock(return_value=100.0)), []
    monkeypatch.setattr(row_lock_pacer, "clock", clock)
    monkeypatch.setattr(row_lock_pacer, "time", Mock(sleep=slept.append))
    pacer = row_lock_pacer.RowLockPacer()

    pacer.wait_before_lock()
    clock.monotonic.return_value += commit_seconds
    pacer.note_commit()
    clock.monotonic.return_value += work_seconds
    pacer.wait_before_lock()

    assert slept == pytest.approx(waits)
