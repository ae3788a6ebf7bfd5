"""Tells whether the jobs of a name advance in a loop, although their attempts keep failing."""

from collections.abc import Iterable, Iterator
from itertools import batched, chain
from uuid import UUID

from django_backwave.features.steps import reads as steps
from django_backwave.monitoring.reads.metrics import MAX_ROWS_READ, Metrics

#: The most queues of one job name that are searched.
MAX_QUEUES = 3


def has_loop_advanced(metrics: Metrics, name: str, queues: list[str], *, within_seconds: float) -> bool:
    """Whether an unfinished job of this name has recently finished rows of a loop."""
    since = metrics.at.timestamp() - within_seconds
    return any(
        steps.has_loop_advanced_since(job_ids, since, using=metrics.using)
        for job_ids in batched(_sample_unfinished_jobs(metrics, name, queues[:MAX_QUEUES]), MAX_ROWS_READ)
    )


def _sample_unfinished_jobs(metrics: Metrics, name: str, queues: Iterable[str]) -> Iterator[UUID]:
    """Yield the running jobs of a name, and those at either end of its queues. No index has the name."""
    yield from (job.id for job in metrics.lease_rows if job.name == name)
    for queue in queues:
        limited = metrics.jobs_waiting_in_lanes.filter(queue=queue).values_list("id", "name", named=True)
        jobs = chain(
            metrics.first_ready_jobs(queue, backwards=True),
            metrics.first_ready_jobs(queue),
            limited[:MAX_ROWS_READ],
        )
        yield from {job.id for job in jobs if job.name == name}
