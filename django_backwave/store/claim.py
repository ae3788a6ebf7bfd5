"""Claim: start the leases and attempts of due jobs (G3, G6).

The order within a queue is priority, due time, id. Both engines search one priority after the other, because
the index on (queue, priority, due time) then serves each step, however many jobs of a higher priority are due
only later. On MySQL a sort that no index serves would also lock every row that it reads.
"""

from collections.abc import Sequence
from datetime import datetime

from django_backwave.store import paused_names
from django_backwave.store.claim_types import ClaimRequest, ClaimResult
from django_backwave.store.engines import engine
from django_backwave.store.pending import priorities, ready_jobs
from django_backwave.store.unreadable import past_unreadable


@past_unreadable
def claim(request: ClaimRequest, *, worker: str, using: str, now: datetime | None = None) -> ClaimResult:
    """Claim due jobs for a worker, and return them in queue order.

    Each becomes RUNNING, with the next attempt number and a lease. No two claims ever return the same
    attempt. Three kinds of due job are not run: one that has expired becomes CANCELLED, one under a limit
    becomes WAITING in its lane, and one that somebody else has locked stays as it is.
    """
    request = with_windows(request, using=using, now=now)
    return sorted_result(request, engine(using).claim(request, worker=worker, using=using, now=now))


def with_windows(request: ClaimRequest, *, using: str, now: datetime | None = None) -> ClaimRequest:
    """Bound a claim that skips paused job names to a window of the due jobs of each priority.

    Without that, each claim would read all the paused jobs at the head of the queue.
    """
    if not request.skip_names:
        return request
    jobs, levels = ready_jobs(using).filter(queue=request.queue), priorities(request.queue, using)
    windows = paused_names.find_windows(
        jobs, levels, request.skip_names, request.start_after, using=using, now=now
    )
    return request._replace(windows=windows)


def sorted_result(request: ClaimRequest, result: ClaimResult) -> ClaimResult:
    """Sort an engine's jobs in queue order, and set where the next claim starts."""
    rank = {queue: number for number, queue in enumerate(request.queues)}
    result.jobs.sort(key=lambda job: (rank[job.queue], -job.priority, job.due_at, job.job_id.int))
    # The next claim may only move on to the next windows if these have no job left for it.
    jobs_left = result.skipped or len(result.jobs) + result.not_run == request.limit
    if jobs_left or request.windows is None:
        return result._replace(start_after=request.start_after)
    return result._replace(start_after=request.windows.ends())


@past_unreadable
def scan(queues: Sequence[str] | None, *, using: str, now: datetime | None = None) -> dict[str, float]:
    """Return the queues with ready jobs, each with the seconds until its earliest comes due.

    Zero or less means due now. None asks for all queues. It reads only, one index step for each pair of
    queue and priority: this is the whole cost of an idle poll.
    """
    return engine(using).scan(queues, using=using, now=now)
