"""Jobs of django_backwave that use its features. Not `jobs.py`, which every worker would import."""

from __future__ import annotations

import asyncio
import os
import time
from datetime import timedelta

from benchmarks import async_load, low_rate_load
from benchmarks.project.models import Account, increment_balance
from benchmarks.timestamps import record_run
from django_backwave import JobContext, Limit, job

TENANT_COUNT = 10
STEPS = int(os.environ.get("BENCH_STEPS", "0"))


@job
def empty(number: int) -> None:
    """Do nothing."""
    record_run(number)


@job
def busy(number: int) -> None:
    """Sleep for some milliseconds, to simulate a call to another service."""
    record_run(number)
    time.sleep(low_rate_load.job_duration(number))


@job
async def await_and_sometimes_query(number: int) -> None:
    """Await, as if for another service. Now and then, also read a row."""
    await asyncio.sleep(async_load.AWAIT_SECONDS)
    if number % async_load.QUERY_EVERY == 0:
        await Account.objects.aget(pk=1)
    record_run(number)


@job(process=True)
def in_runner(number: int) -> None:
    """Do nothing, in a runner."""
    record_run(number)


@job
def plain(number: int) -> None:
    """Read and write, with a commit for each."""
    increment_balance(number)
    record_run(number)


@job(atomic=True)
def atomic(number: int) -> None:
    """Read and write, and commit that with the job's success."""
    increment_balance(number)
    record_run(number)


@job(key="number:{number}")
def keyed(number: int) -> None:
    """Do nothing, once for each number."""
    record_run(number)


@job(key="account:{account}")
def keyed_by_account(account: Account) -> None:
    """Do nothing, once for each account."""


@job(sequence="sequence:{sequence}")
def ordered(number: int, sequence: int) -> None:
    """Do nothing, after the earlier jobs of a sequence."""
    record_run(number)


@job(limit=Limit("wide", at_once=1000), turns="tenant:{tenant}")
def limited(number: int, tenant: int) -> None:
    """Do nothing, under a concurrency limit that is never reached."""
    record_run(number)


@job(takes_context=True, steps=["step"])
def steps(context: JobContext, number: int) -> None:
    """Do steps that return 0."""
    record_run(0)  # waits at the gate, so that no step is done before the clock starts
    _run_steps(context)
    record_run(number)


@job(takes_context=True, steps=["step"])
def atomic_steps(context: JobContext, number: int) -> None:
    """Run empty steps, each in a transaction."""
    record_run(0)
    _run_steps(context, atomic=True)
    record_run(number)


@job(takes_context=True)
def once_blocks(context: JobContext, number: int) -> None:
    """Run STEPS empty `once()` blocks."""
    record_run(0)
    for step in range(STEPS):
        with context.once(f"step:{step}") as once:
            once.result = 0
    record_run(number)


@job(takes_context=True, steps=["step"])
def woken(context: JobContext, number: int) -> None:
    """Replay finished steps. An unfinished step would exit the worker, and so fail the run."""
    for step in range(STEPS):
        context.step(f"step:{step}", os._exit, 1)
    record_run(number)


@job(takes_context=True, steps=["night"])
def sleeping(context: JobContext, number: int) -> None:
    """Sleep for a day, unless it is the first."""
    record_run(number)
    if number:
        context.sleep("night", timedelta(days=1))


def _run_steps(context: JobContext, *, atomic: bool = False) -> None:
    for step in range(STEPS):
        context.step(f"step:{step}", int, atomic=atomic)
