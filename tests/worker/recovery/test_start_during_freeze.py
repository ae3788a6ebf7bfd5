"""G4: a runner goes on while its worker is frozen, and the start of its handler must not hide that freeze."""

from unittest.mock import Mock

import pytest

from django_backwave.core.protocol import Renewal, StopHandler, StopReason
from django_backwave.worker import clock
from django_backwave.worker.attempts import Attempts
from tests.core.driver_harness import DriverHarness
from tests.worker.support import make_runtime

LEASE, TIMEOUT = 60, 30


@pytest.fixture
def bench():
    return DriverHarness(lease=LEASE)


@pytest.fixture
def attempts(bench, monkeypatch):
    """A worker's attempts, whose events go to the bench's driver, on the bench's clock."""
    monkeypatch.setattr(clock, "monotonic", lambda: bench.now)
    monkeypatch.setattr("django_backwave.worker.attempts.Slots", Mock())  # no handler runs here
    made = Attempts(make_runtime(), failover=Mock())
    monkeypatch.setattr(made, "feed", bench.feed)
    return made


def test_start_that_is_read_first_after_a_freeze_does_not_save_the_lease(bench, attempts):
    [job] = bench.running(timeout_seconds=TIMEOUT)
    started_at = bench.now + LEASE - 2
    bench.now += LEASE + 2

    attempts._on_handler_started(Mock(job=job, started_at=started_at))

    assert StopHandler(job.key, StopReason.LEASE_LOST) in bench.renewed({job: Renewal.LAPSED})


def test_timeout_counts_from_the_start_in_the_runner_not_from_when_it_is_read(bench, attempts):
    [job] = bench.running(timeout_seconds=TIMEOUT)
    started_at = bench.now + 1
    bench.now += 10

    attempts._on_handler_started(Mock(job=job, started_at=started_at))

    assert bench.until(StopHandler, within=TIMEOUT) == StopHandler(job.key, StopReason.TIMEOUT)
    assert bench.now == started_at + TIMEOUT
