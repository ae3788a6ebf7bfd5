"""pgqueuer's adapter for `--coroutines`. Its handlers query through a pool of asyncpg, without an ORM."""

from __future__ import annotations

import asyncio
import signal

import asyncpg
import uvloop
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.models import Job

from benchmarks import async_load
from benchmarks.apps import concurrency, database_url, pgqueuer_app
from benchmarks.apps.pgqueuer_app import connect, disconnect, enqueue, enqueue_many
from benchmarks.timestamps import record_run

__all__ = ["connect", "disconnect", "enqueue", "enqueue_many", "prepare"]

CREATE_ACCOUNTS_SQL = """
CREATE TABLE account (id bigint PRIMARY KEY, name varchar(50) NOT NULL, balance integer NOT NULL);
INSERT INTO account SELECT id, 'somebody', 0 FROM generate_series(1, 1000) id
"""


async def prepare() -> None:
    """Create the tables, the application's too."""
    await pgqueuer_app.prepare()
    await pgqueuer_app.connection.execute(CREATE_ACCOUNTS_SQL)


async def run_worker() -> None:
    """Run jobs until SIGTERM."""
    queuer = PgQueuer(AsyncpgDriver(await asyncpg.connect(database_url())))
    pool = await asyncpg.create_pool(database_url())

    @queuer.entrypoint("noop")
    async def await_and_sometimes_query(job: Job) -> None:
        number = int(job.payload)
        await asyncio.sleep(async_load.AWAIT_SECONDS)
        if number % async_load.QUERY_EVERY == 0:
            await pool.fetchrow("SELECT id, name, balance FROM account WHERE id = $1", 1)
        record_run(number)

    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, queuer.qm.shutdown.set)
    # pgqueuer allows no larger batch than half of its concurrency.
    await queuer.qm.run(batch_size=concurrency() // 2, max_concurrent_tasks=concurrency())


if __name__ == "__main__":
    uvloop.run(run_worker())
