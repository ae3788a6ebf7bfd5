"""pgqueuer, with an async handler. The reliable setup retries, and checks its listener."""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import asyncpg
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.executors import DatabaseRetryEntrypointExecutor, EntrypointExecutorParameters
from pgqueuer.models import Job
from pgqueuer.queries import Queries

from benchmarks.apps import database_url, is_reliable
from benchmarks.apps.failures.timing import journal, sleep_intervals
from benchmarks.failures.journal import END, WRITES_FIRST

# A job that has ended is only in the log, which has no payload. The ids count from 1, in the jobs' order.
LOGGED_STATES = "SELECT DISTINCT ON (job_id) job_id - 1, status FROM pgqueuer_log ORDER BY job_id, id DESC"
QUEUED_STATES = "SELECT id - 1, status FROM pgqueuer"


@asynccontextmanager
async def open_connection() -> AsyncIterator[asyncpg.Connection]:
    """Yield a new connection."""
    connection = await asyncpg.connect(database_url())
    try:
        yield connection
    finally:
        await connection.close()


async def book(job: Job) -> None:
    """Run the async equivalent of `shared_handler.run_job`."""
    number = int(job.payload)
    if number == WRITES_FIRST:
        await add_ledger_row(number)
    for seconds in sleep_intervals(number):
        await asyncio.sleep(seconds)
    if number != WRITES_FIRST:
        await add_ledger_row(number)
    journal.record(END, number)


async def add_ledger_row(number: int) -> None:
    """Write to the application's table."""
    async with open_connection() as connection:
        await connection.execute("INSERT INTO ledger VALUES ($1)", number)


def retrying_executor(parameters: EntrypointExecutorParameters) -> DatabaseRetryEntrypointExecutor:
    """Return an executor that retries a job whose handler raises."""
    return DatabaseRetryEntrypointExecutor(parameters, max_attempts=10)


async def run_worker() -> None:
    """Run jobs until SIGTERM, with the defaults of `pgq run`."""
    async with open_connection() as connection:
        queuer = PgQueuer(AsyncpgDriver(connection))
        queuer.entrypoint("book", executor_factory=retrying_executor if is_reliable() else None)(book)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, queuer.shutdown.set)
        await queuer.run(shutdown_on_listener_failure=is_reliable())


async def prepare() -> None:
    """Create the tables."""
    async with open_connection() as connection:
        await Queries(AsyncpgDriver(connection)).install()


async def enqueue(number: int) -> None:
    """Enqueue one job."""
    async with open_connection() as connection:
        await Queries(AsyncpgDriver(connection)).enqueue("book", str(number).encode())


async def enqueue_and_roll_back(numbers: list[int]) -> None:
    """Enqueue jobs in a transaction that rolls back."""
    async with open_connection() as connection:
        transaction = connection.transaction()
        await transaction.start()
        for number in numbers:
            await Queries(AsyncpgDriver(connection)).enqueue("book", str(number).encode())
        await transaction.rollback()


async def states() -> dict[int, str]:
    """Return the state of each job."""
    async with open_connection() as connection:
        return dict(await connection.fetch(LOGGED_STATES)) | dict(await connection.fetch(QUEUED_STATES))


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    asyncio.run(run_worker())
