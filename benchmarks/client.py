"""The subprocess that enqueues jobs: `python -m benchmarks.client APP ACTION [NUMBER ...]`.

APP is a module in `benchmarks.apps`. ACTION is a method of `Client`, which gets the numbers as its arguments.
The method's return value is printed as JSON. Timestamps are nanoseconds of the monotonic clock.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import random
import sys
import time
from collections.abc import Callable, Coroutine, Sequence
from importlib import import_module
from types import ModuleType
from typing import Any

from benchmarks import low_rate_load
from benchmarks.timestamps import record_run

#: Jobs per call of `enqueue_many`.
BULK_SIZE = 10_000
#: Untimed enqueues in `time_enqueues`. The first calls prepare statements and import modules.
WARM_UP_JOBS = 50


class Client:
    """Calls one adapter. The actions are coroutines, which never suspend if the adapter is synchronous."""

    def __init__(self, app: ModuleType) -> None:
        self._app = app
        self.is_async = inspect.iscoroutinefunction(app.enqueue)

    async def run(self, action: str, arguments: Sequence[str]) -> Any:
        """Do one action between the app's `connect` and `disconnect`."""
        await self._call_app("connect")
        try:
            return await getattr(self, action)(*map(float, arguments))
        finally:
            await self._call_app("disconnect")

    async def prepare(self) -> None:
        """Create the tables."""
        await self._call_app("prepare")

    async def clean(self) -> None:
        """Delete the run's queues and keys from the broker."""
        await self._call_app("clean")

    async def enqueue_backlog(self, count: float) -> None:
        """Enqueue jobs with the fastest API that the contestant has."""
        if hasattr(self._app, "enqueue_many"):
            await self.enqueue_bulk(count)
        elif hasattr(self._app, "enqueue_transaction"):
            with self._app.enqueue_transaction():
                await self.enqueue_each(count)
        else:
            await self.enqueue_each(count)

    async def enqueue_each(self, count: float) -> float:
        """Enqueue and commit jobs one by one, and return the elapsed seconds."""
        enqueue = self._app.enqueue
        begin = time.perf_counter()
        if self.is_async:
            for number in range(int(count)):
                await enqueue(number)
        else:
            for number in range(int(count)):
                enqueue(number)
        return time.perf_counter() - begin

    async def time_enqueues(self, count: float) -> float:
        """Warm up, then enqueue jobs one by one and return the elapsed seconds."""
        await self.enqueue_each(WARM_UP_JOBS)
        return await self.enqueue_each(count)

    async def enqueue_one(self, number: float) -> None:
        """Enqueue the job of that number."""
        await self._call_app("enqueue", int(number))

    async def enqueue_and_roll_back(self, count: float) -> None:
        """Enqueue jobs in a transaction that rolls back, and then commit one more job."""
        await self._call_app("enqueue_and_roll_back", list(range(int(count))))
        await self.enqueue_one(count)

    async def states(self) -> dict[int, str]:
        """Return the state of each job that the queue knows."""
        return await self._call_app("states")

    async def enqueue_bulk(self, count: float) -> float | None:
        """Enqueue jobs in bulk. Return the elapsed seconds, or None if there is no bulk API."""
        if not hasattr(self._app, "enqueue_many"):
            return None
        begin = time.perf_counter()
        for first in range(0, int(count), BULK_SIZE):
            await self._call_app("enqueue_many", list(range(first, min(first + BULK_SIZE, int(count)))))
        return time.perf_counter() - begin

    async def enqueue_with_pauses(
        self, count: float, first: float, min_pause: float, max_pause: float
    ) -> list[tuple[int, int]]:
        """Enqueue jobs with random pauses, and return the timestamps before and after each call."""
        instants = []
        for number in range(int(first), int(first + count)):
            await self._pause(min_pause, max_pause)
            before = time.monotonic_ns()
            await self._call_app("enqueue", number)
            instants.append((before, time.monotonic_ns()))
        # Pause before exiting. The exit occupies a CPU for some milliseconds, which could delay the last
        # job's worker.
        await self._pause(min_pause, max_pause)
        return instants

    async def enqueue_at_rate(self, count: float, first: float, rate: float) -> list[int]:
        """Enqueue `rate` jobs per second, batching overdue ones. Return when each was enqueued."""
        instants: list[int] = []
        begin = time.monotonic()
        while (done := len(instants)) < count:
            # Block even in an event loop, because `asyncio.sleep` takes at least a millisecond.
            time.sleep(max(0.0, begin + done / rate - time.monotonic()))
            due = min(count, max(done, (time.monotonic() - begin) * rate) + 1)
            numbers = list(range(int(first) + done, int(first + due)))
            if len(numbers) == 1:
                await self._call_app("enqueue", *numbers)
            else:
                await self._call_app("enqueue_many", numbers)
            instants += [time.monotonic_ns()] * len(numbers)
        await self._pause(0.1, 0.1)  # as in `enqueue_with_pauses`
        return instants

    async def enqueue_at_random_times(
        self, first: float, rate: float, seconds: float, start: float, stop: float, shift: float
    ) -> list[int]:
        """Wait at the start gate, then enqueue jobs at random times. Return when each was enqueued."""
        moments = low_rate_load.arrival_times(int(rate), int(seconds), range(int(start), int(stop)), shift)
        record_run(0)
        begin, instants = time.monotonic(), []
        for number, moment in enumerate(moments, int(first)):
            time.sleep(max(0.0, begin + moment - time.monotonic()))
            await self._call_app("enqueue", number)
            instants.append(time.monotonic_ns())
        await self._pause(0.1, 0.1)  # as in `enqueue_with_pauses`
        return instants

    async def enqueue_warm_up_jobs(self, count: float) -> None:
        """Enqueue jobs that all have the number 0, so they share one timestamp slot."""
        for _ in range(int(count)):
            await self._call_app("enqueue", 0)

    async def _pause(self, min_pause: float, max_pause: float) -> None:
        pause = random.uniform(min_pause, max_pause)
        await asyncio.sleep(pause) if self.is_async else time.sleep(pause)

    async def _call_app(self, name: str, *arguments: Any) -> Any:
        function: Callable[..., Any] | None = getattr(self._app, name, None)
        result = function(*arguments) if function else None
        return await result if inspect.isawaitable(result) else result


def run_coroutine(coroutine: Coroutine[Any, Any, Any], *, is_async: bool) -> Any:
    """Run a coroutine. Synchronous adapters get no event loop, because Django's ORM rejects one."""
    if is_async:
        return asyncio.run(coroutine)
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise RuntimeError("A synchronous app must not wait.")


def main(name: str, action: str, *arguments: str) -> None:
    """Run one action and print its result as JSON."""
    client = Client(import_module(f"benchmarks.apps.{name}"))
    print(json.dumps(run_coroutine(client.run(action, arguments), is_async=client.is_async)))


if __name__ == "__main__":
    main(*sys.argv[1:])
