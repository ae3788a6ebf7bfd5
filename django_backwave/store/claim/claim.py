"""Claim: start the leases and attempts of due jobs (G3, G6).

Within a queue, the highest priority comes first, then the earliest due time, then the lowest id. Both engines
search one priority at a time. So each search is one range of the index on (queue, priority, due time), and
reads no job that is due only later. On MySQL, a sort without an index would also lock all that it reads.
"""

from collections.abc import Sequence
from datetime import datetime

from django_backwave.store.common import paused_names
from django_backwave.store.common.claim_types import ClaimRequest, ClaimResult, ScanResult
from django_backwave.store.common.pending_jobs import priorities, ready_jobs
from django_backwave.store.common.quarantine import quarantining_unreadable
from django_backwave.store.engines import engine


@quarantining_unreadable
def claim(request: ClaimRequest, *, worker: str, using: str, now: datetime | None = None) -> ClaimResult:
    """Claim up to ``request.limit`` due jobs for a worker. ``now`` None means the database's clock.

    Each becomes RUNNING, with the next attempt number and a lease. No two claims ever return the same
    attempt, because rows that somebody else has locked are left out. Three kinds of due job are not leased:

    - One that is past its expiry becomes CANCELLED: ``expired``.
    - One that was enqueued with a limit becomes WAITING in its lane: ``moved_to_lanes``.
    - One that can't be prefetched stays READY once ``request.slots`` are used up. ``skipped`` counts those.

    If a row can't be read, as after an edit by hand, the decorator quarantines it and claims again.
    """
    request = with_windows(request, using=using, now=now)
    return sorted_result(request, engine(using).claim(request, worker=worker, using=using, now=now))


def with_windows(request: ClaimRequest, *, using: str, now: datetime | None = None) -> ClaimRequest:
    """Bound a claim that skips paused job names to a window of the due jobs of each priority.

    Without that, each claim would read all the paused jobs at the head of the queue. Such a request has no
    ``more_queues``.
    """
    if not request.skip_names:
        return request
    jobs = ready_jobs(using).filter(queue=request.queue)
    windows = paused_names.find_windows(
        jobs, priorities(request.queue, using), request.skip_names, request.start_after, using=using, now=now
    )
    return request._replace(windows=windows)


def sorted_result(request: ClaimRequest, result: ClaimResult) -> ClaimResult:
    """Sort the jobs by the request's queues and within each, and move ``start_after`` past used-up windows.

    Without windows, the driver works out the next ``start_after`` from the jobs. It also drops that hint from
    time to time, so jobs that were locked or came due behind it are found later.
    """
    rank = {queue: number for number, queue in enumerate(request.queues)}
    result.jobs.sort(key=lambda job: (rank[job.queue], -job.priority, job.due_at, job.job_id.int))
    found = len(result.jobs) + result.not_run
    may_have_more = found == request.limit or result.skipped > 0
    if request.windows is None or may_have_more:
        return result._replace(start_after=request.start_after)
    return result._replace(start_after=request.windows.ends())


@quarantining_unreadable
def scan(queues: Sequence[str] | None, *, using: str, now: datetime | None = None) -> ScanResult:
    """Find the queues with ready jobs. None asks for all queues.

    It takes one index step for each pair of queue and priority: this is the whole cost of an idle poll.
    """
    return engine(using).scan(queues, using=using, now=now)
