"""Claim: start the leases and attempts of due jobs (G3, G6).

Within a queue, the highest priority comes first, then the earliest due time, then the lowest id. Both engines
search one priority at a time. So each search is one range of the index on (queue, priority, due time), and
reads no job that isn't due yet. On MySQL, a sort without an index would also lock every row that it reads.
"""

from collections.abc import Sequence
from datetime import datetime

from django_backwave.store.common import paused_names
from django_backwave.store.common.claim_types import ClaimRequest, ClaimResult, ScanResult
from django_backwave.store.common.pending_jobs import ready_jobs, ready_priorities
from django_backwave.store.common.quarantine import quarantining_unreadable
from django_backwave.store.engines import get_engine


@quarantining_unreadable
def claim(request: ClaimRequest, *, worker: str, using: str, now: datetime | None = None) -> ClaimResult:
    """Claim up to ``request.limit`` due jobs for a worker. If ``now`` is None, the database's clock is used.

    Each job becomes RUNNING, with the next attempt number and a lease. Two claims never return the same
    attempt, because a claim skips locked rows. Three kinds of due jobs are not leased, but reported in the
    result:

    - ``expired``: a job that is past its expiry becomes CANCELLED.
    - ``moved_to_lanes``: a job that was enqueued with a limit becomes WAITING in its lane.
    - ``skipped``: a job that can't be prefetched stays READY once ``request.slots`` are used up.

    If a row is unreadable, for example after a manual edit, the decorator quarantines it and claims again.
    """
    request = add_search_windows(request, using=using, now=now)
    return sort_claim_result(request, get_engine(using).claim(request, worker=worker, using=using, now=now))


def add_search_windows(request: ClaimRequest, *, using: str, now: datetime | None = None) -> ClaimRequest:
    """If the request skips paused job names, add the range of due jobs to search in each priority.

    Each range ("window") has a bounded number of jobs. Without that bound, each claim would read all the
    paused jobs at the head of the queue. Only ``request.queue`` needs windows, because a request with
    ``skip_names`` never has ``more_queues``.
    """
    if not request.skip_names:
        return request
    jobs = ready_jobs(using).filter(queue=request.queue)
    windows = paused_names.find_search_windows(
        jobs,
        ready_priorities(request.queue, using),
        request.skip_names,
        request.start_after,
        using=using,
        now=now,
    )
    return request._replace(windows=windows)


def sort_claim_result(request: ClaimRequest, result: ClaimResult) -> ClaimResult:
    """Sort the claimed jobs into queue order, and set ``start_after``, where the next claim starts to search.

    If this claim has searched a bounded range of jobs (``request.windows``) and left nothing to claim there,
    ``start_after`` moves to the end of that range. Otherwise it is unchanged, and the driver moves it past
    the claimed jobs. The driver also resets it from time to time, to find jobs that were locked or not due.
    """
    rank = {queue: number for number, queue in enumerate(request.queues)}
    result.jobs.sort(key=lambda job: (rank[job.queue], -job.priority, job.due_at, job.job_id.int))
    found = len(result.jobs) + result.unleased_count
    may_have_more = found == request.limit or result.skipped > 0
    if request.windows is None or may_have_more:
        return result._replace(start_after=request.start_after)
    return result._replace(start_after=request.windows.end_positions())


@quarantining_unreadable
def scan(queues: Sequence[str] | None, *, using: str, now: datetime | None = None) -> ScanResult:
    """Find the queues with ready jobs. If ``queues`` is None, all queues are checked.

    This takes one index lookup per pair of queue and priority, which is the whole cost of an idle poll.
    """
    return get_engine(using).scan(queues, using=using, now=now)
