"""Tells jobs that enqueue each other forever from a job that enqueues many, in the immediate mode.

The number of attempts can't tell them apart, so this module follows which attempt has enqueued which job. An
endless chain grows long. One that branches would take forever to grow long, but it soon has many jobs whose
own name is among their ancestors.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from uuid import UUID

from django_backwave.core.work import Claimed
from django_backwave.testing.runs import RunError

#: How many attempts may follow from each other in a row.
MAX_CHAIN_LENGTH = 500

#: How many jobs may continue a recursion in one run, in all its branches.
MAX_RECURSIVE_JOBS = 5000


@dataclass(frozen=True)
class _Ancestors:
    """The attempts that have led to a job's next attempt: their number, and their job names."""

    count: int = 0
    names: frozenset[str] = frozenset()


class Chains:
    """The ancestors of the jobs of one run."""

    def __init__(self) -> None:
        self._ancestors: dict[UUID, _Ancestors] = {}
        self._recursive_jobs = 0

    def add_attempt(self, job: Claimed, enqueued: Iterable[tuple[UUID, str]]) -> None:
        """Record an attempt, with the ids and names of the jobs that it has enqueued.

        Raises RunError if its chain seems to be endless.
        """
        before = self._ancestors.get(job.job_id, _Ancestors())
        if before.count >= MAX_CHAIN_LENGTH:
            raise _endless_error(job, f"ends a chain of {before.count + 1:,} attempts")
        after = _Ancestors(before.count + 1, before.names | {job.name})
        self._ancestors[job.job_id] = after  # for its own next attempt, as after a wait for its parts
        for job_id, name in enqueued:
            self._ancestors[job_id] = after
            # A handler may split its work once into any number of jobs of its own name.
            if job.name in before.names and name in after.names:
                self._recursive_jobs += 1
        if self._recursive_jobs > MAX_RECURSIVE_JOBS:
            raise _endless_error(job, f"is part of a recursion that has made {self._recursive_jobs:,} jobs")


def _endless_error(job: Claimed, finding: str) -> RunError:
    return RunError(
        f"Jobs seem to enqueue or repeat each other forever: {job.name} {finding}. Give the next job a "
        "delay, or end the chain. If it does end, test it under run_jobs_immediately(False), with "
        "run_jobs(limit=...)."
    )
