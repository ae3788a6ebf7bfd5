"""A stop that hurries nobody: the worker takes nothing more, and ends after what it holds."""

from __future__ import annotations

from django_backwave.core.protocol import Claim, Exit, Scan, StopHandler, StopReason, StopRequested
from tests.core.driver_harness import DriverHarness, commands_of_kind


def test_patient_stop_waits_for_handlers_beyond_the_shutdown_timeout():
    """G11: a job that takes an hour is not begun anew because its process has grown."""
    bench = DriverHarness(concurrency=2, shutdown_timeout=5.0)
    [job] = bench.running(1)

    commands = bench.feed(StopRequested(bench.now, patient=True))
    bench.now += 3600
    commands += bench.tick()
    assert [each for kind in (Claim, Scan, Exit) for each in commands_of_kind(commands, kind)] == []
    assert StopHandler(job.key, StopReason.SHUTDOWN) not in commands

    bench.finished(job)
    assert commands_of_kind(bench.settled(), Exit) == [Exit(())]


def test_patient_stop_reports_no_free_slots():
    bench = DriverHarness(concurrency=10)
    bench.running(2)
    assert bench.driver.usable_slots() == 10

    bench.feed(StopRequested(bench.now, patient=True))
    assert bench.driver.usable_slots() == 2


def test_normal_stop_after_a_patient_stop_applies_the_shutdown_timeout():
    """SIGTERM to a worker that ends anyway ends it as quickly as any other."""
    bench = DriverHarness(concurrency=2, shutdown_timeout=5.0)
    [job] = bench.running(1)
    bench.feed(StopRequested(bench.now, patient=True))

    bench.stop()
    bench.now += 5.0
    assert StopHandler(job.key, StopReason.SHUTDOWN) in bench.tick()
