"""Jobs of django_backwave that use its features. Not `jobs.py`, which every worker would import."""

from __future__ import annotations

from benchmarks.project.models import pay
from benchmarks.stamps import record
from django_backwave import Limit, job

TENANTS = 10


@job
def empty(number: int) -> None:
    """Do nothing."""
    record(number)


@job(process=True)
def apart(number: int) -> None:
    """Do nothing, in a runner."""
    record(number)


@job
def plain(number: int) -> None:
    """Read and write, with a commit for each."""
    pay(number)
    record(number)


@job(atomic=True)
def atomic(number: int) -> None:
    """Read and write, and commit that with the job's success."""
    pay(number)
    record(number)


@job(key="number:{number}")
def keyed(number: int) -> None:
    """Do nothing, once for each number."""
    record(number)


@job(limit=Limit("wide", at_once=1000), turns="tenant:{tenant}")
def limited(number: int, tenant: int) -> None:
    """Do nothing, under a limit that never binds."""
    record(number)
