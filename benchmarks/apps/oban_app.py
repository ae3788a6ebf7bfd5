"""oban: an async handler, a queue with a limit of its own, started by its own command."""

from __future__ import annotations

from oban import Oban, worker
from oban.schema import install

from benchmarks.apps import database_url, orm_job
from benchmarks.timestamps import record_run

pool = None
oban: Oban | None = None


@worker(queue="default")
class Noop:
    """The job."""

    async def process(self, job: object) -> None:
        """Record that the job ran."""
        if orm_job.ENABLED:
            await orm_job.aincrement_balance(job.args["number"])
        record_run(job.args["number"])


async def connect() -> None:
    """Connect."""
    global pool, oban
    pool = await Oban.create_pool(database_url())
    oban = Oban(pool=pool)


async def disconnect() -> None:
    """Disconnect."""
    await pool.close()


async def prepare() -> None:
    """Create the tables."""
    await install(pool)


async def enqueue(number: int) -> None:
    """Enqueue one job."""
    await oban.enqueue(Noop.new({"number": number}))


async def enqueue_many(numbers: list[int]) -> None:
    """Enqueue jobs in one statement."""
    await oban.enqueue_many([Noop.new({"number": number}) for number in numbers])
