"""Runs functions as handlers, in a thread like a worker's."""

from __future__ import annotations

import queue

import pytest

from django_backwave.client import registry
from django_backwave.client.jobs import BackWaveTask
from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core.outcome import Succeeded
from django_backwave.worker.running.execution import Execution
from django_backwave.worker.running.state import ResolvedHandler, SharedAttemptSettings
from django_backwave.worker.running.threads import HandlerThreads
from tests.core.driver_harness import make_claimed
from tests.support.processes import WAIT_TIMEOUT


class HandlerThread:
    """The one thread of a worker with a concurrency of 1; runs functions as handlers, one by one."""

    def __init__(self, monkeypatch):
        self._reports = queue.SimpleQueue()
        self._tasks = {}
        self._threads = HandlerThreads(1, ended=self._reports.put)
        monkeypatch.setattr(registry, "resolve", self._tasks.get)
        self._threads.start()

    def outcome(self, handler, **options):
        """Run a handler and return its outcome, once the thread is done with the cleaning up."""
        self._tasks["handler"] = BackWaveTask.unchecked(func=handler, job_name="handler", **options)
        switch = StopSwitch(lease_ends=60.0, clock=lambda: 0.0)
        job, host = make_claimed(name="handler"), SharedAttemptSettings("host:1:a", "default")
        self._threads.submit(Execution(job, ResolvedHandler.for_name(job.name), host, switch, claimed_at=0.0))
        return self._reports.get(timeout=WAIT_TIMEOUT).outcome

    def run(self, handler):
        """Run a handler that must succeed."""
        outcome = self.outcome(handler)
        assert isinstance(outcome, Succeeded), outcome

    def stop(self):
        """End the thread, which closes its connections and the spares."""
        self._threads.stop()
        self._threads.threads[0].join(WAIT_TIMEOUT)


@pytest.fixture
def handler_thread(monkeypatch):
    thread = HandlerThread(monkeypatch)
    yield thread
    thread.stop()
