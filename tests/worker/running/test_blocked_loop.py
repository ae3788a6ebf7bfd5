"""An async handler that blocks the event loop is named, and one that awaits is not."""

import asyncio
import contextvars
import json
import os
import threading

import pytest

from django_backwave import JobState
from django_backwave.worker.running import blocked_loop
from django_backwave.worker.running.blocked_loop import BlockedLoopDetector
from django_backwave.worker.running.state import running_job
from tests.support.factories import build_claimed, ready_job
from tests.support.processes import WAIT_TIMEOUT, wait_until
from tests.worker.support import wait_for_state, worker

#: How many checks in a row find a blocked loop, where each counts in full.
CHECKS_TO_REPORT = round(blocked_loop.BLOCKED_SECONDS / blocked_loop.MAX_SECONDS_PER_CHECK) + 2


class BlockingHandler:
    """A handler on a real loop. It blocks until it is released, then awaits once, and blocks again."""

    def __init__(self):
        self._loop = asyncio.new_event_loop()
        self._blocks, self._released = threading.Semaphore(0), threading.Semaphore(0)
        self._is_stopped = False
        context = contextvars.Context()
        context.run(running_job.set, (build_claimed(name="shop.sync_stock"), None))
        task = self._loop.create_task(self._handle(), context=context)
        self._thread = threading.Thread(target=self._loop.run_until_complete, args=[task])
        self.detector = BlockedLoopDetector(self._loop, self._thread)
        self._thread.start()
        assert self._blocks.acquire(timeout=WAIT_TIMEOUT)

    async def _handle(self):
        while not self._is_stopped:
            self._blocks.release()
            self._released.acquire()
            await asyncio.sleep(0)

    def await_once(self):
        self._released.release()
        assert self._blocks.acquire(timeout=WAIT_TIMEOUT)

    def names_from_checks(self, count):
        return [job.name for _ in range(count) if (job := self.detector.check())]

    def stop(self):
        self._is_stopped = True
        self._released.release()
        self._thread.join()
        self._loop.close()


@pytest.fixture
def handler():
    handler = BlockingHandler()
    yield handler
    handler.stop()


def test_blocking_handler_is_named_once(handler):
    assert wait_until(handler.detector.check).name == "shop.sync_stock"
    assert "self._released.acquire()" in handler.detector.stack()
    handler.await_once()
    assert handler.names_from_checks(3 * CHECKS_TO_REPORT) == []


def test_short_blocking_calls_between_awaits_do_not_add_up(handler):
    for _ in range(10):
        assert handler.names_from_checks(CHECKS_TO_REPORT // 2) == []
        handler.await_once()


def test_thread_that_gets_little_cpu_time_is_not_taken_for_blocked(handler, monkeypatch):
    readings = (number / 1000 for number in range(1, 10_000))
    monkeypatch.setattr(handler.detector, "_read_cpu_seconds", lambda: next(readings))

    assert handler.names_from_checks(10 * CHECKS_TO_REPORT) == []


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_worker_logs_the_blocking_job_with_its_stack(tmp_path):
    module = "tests.worker.async_handlers"
    os.mkfifo(pipe := tmp_path / "pipe")
    payload = json.dumps({"args": [str(pipe)], "kwargs": {}})
    job = ready_job(now=None, name=f"{module}.read_file_on_the_loop", payload=payload)
    overrides = {"django_backwave.worker.running.blocked_loop.BLOCKED_SECONDS": 0.3}

    with worker(BACKWAVE_TEST_MODULES=module, overrides=overrides) as process:
        line = process.wait_for("WARNING", f"action=loop_blocked job={job.pk} name={job.name}:")
        process.wait_for("in read_file_on_the_loop")
        pipe.write_text("at last")
        assert wait_for_state(job, JobState.SUCCEEDED).output == "at last"

    assert "in read_file_on_the_loop" in process.lines[process.lines.index(line) + 1]
