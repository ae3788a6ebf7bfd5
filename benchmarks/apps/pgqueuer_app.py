"""pgqueuer: async handlers, large batches, asyncpg and uvloop, as its own command would run it."""

from __future__ import annotations

import asyncio
import os
import signal

import asyncpg
import uvloop
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.models import Job
from pgqueuer.queries import Queries

from benchmarks import low_rate_load
from benchmarks.apps import BATCH_SIZE, database_url, orm_job, uses_defaults
from benchmarks.timestamps import record_run

IS_LOW_RATE = low_rate_load.ENABLED_ENV in os.environ

queries: Queries | None = None
connection: asyncpg.Connection | None = None


async def connect() -> None:
    """Connect."""
    global queries, connection
    connection = await asyncpg.connect(database_url())
    queries = Queries(AsyncpgDriver(connection))


async def disconnect() -> None:
    """Disconnect."""
    await connection.close()


async def prepare() -> None:
    """Create the tables."""
    await queries.install()


async def enqueue(number: int) -> None:
    """Enqueue one job."""
    await queries.enqueue("noop", str(number).encode())


async def enqueue_many(numbers: list[int]) -> None:
    """Enqueue jobs in one statement."""
    count = len(numbers)
    await queries.enqueue(["noop"] * count, [str(number).encode() for number in numbers], [0] * count)


async def run_worker() -> None:
    """Run jobs until SIGTERM."""
    conn = await asyncpg.connect(database_url())
    queuer = PgQueuer(AsyncpgDriver(conn))

    @queuer.entrypoint("noop")
    async def noop(job: Job) -> None:
        if orm_job.ENABLED:
            await orm_job.aincrement_balance(int(job.payload))
        record_run(int(job.payload))
        if IS_LOW_RATE:
            await asyncio.sleep(low_rate_load.job_duration(int(job.payload)))

    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, queuer.qm.shutdown.set)
    if IS_LOW_RATE or uses_defaults():  # like `pgq run`, include the scheduler, which polls once a second
        await queuer.run()
    else:
        await queuer.qm.run(batch_size=BATCH_SIZE)


if __name__ == "__main__":
    uvloop.run(run_worker())
