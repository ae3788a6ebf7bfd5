"""procrastinate: an async task on psycopg, started by its own command."""

from __future__ import annotations

import asyncio
import os
from itertools import groupby

from procrastinate import App, PsycopgConnector

from benchmarks import low_rate_load
from benchmarks.apps import database_url, orm_job, sequence_length
from benchmarks.timestamps import record_run

IS_LOW_RATE = low_rate_load.ENABLED_ENV in os.environ

app = App(connector=PsycopgConnector(conninfo=database_url()))


@app.task(name="noop")
async def noop(number: int) -> None:
    """Record that the job ran."""
    if orm_job.ENABLED:
        await orm_job.aincrement_balance(number)
    record_run(number)
    if IS_LOW_RATE:
        await asyncio.sleep(low_rate_load.job_duration(number))


async def connect() -> None:
    """Connect."""
    await app.open_async()


async def disconnect() -> None:
    """Disconnect."""
    await app.close_async()


async def prepare() -> None:
    """Create the tables."""
    await app.schema_manager.apply_schema_async()


async def enqueue(number: int) -> None:
    """Enqueue one job."""
    await noop.defer_async(number=number)


async def enqueue_many(numbers: list[int]) -> None:
    """Enqueue jobs in one statement, or in one for each lock."""
    if length := sequence_length():
        for lock, its in groupby(numbers, key=lambda number: number // length):
            await noop.configure(lock=str(lock)).batch_defer_async(*({"number": number} for number in its))
        return
    await noop.batch_defer_async(*({"number": number} for number in numbers))
