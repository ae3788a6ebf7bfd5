"""Claim: take due jobs of one queue and begin their leases and attempts (G3, G6).

The order within a queue is priority, due time, id. Both ways of claiming go from one distinct priority to the
next: an index on (queue, priority, due time) serves each of these steps, however many jobs of a higher
priority are due only later, and on MySQL a sort that no index serves would lock every row it reads.
"""

from collections.abc import Sequence
from datetime import datetime

from django_backwave.store import paused_names
from django_backwave.store.engines import engine
from django_backwave.store.orders import Order, Taken, priorities, ready_jobs
from django_backwave.store.unreadable import past_unreadable


@past_unreadable
def take(order: Order, *, worker: str, using: str, now: datetime | None = None) -> Taken:
    """Claim due jobs of a queue for a worker, in queue order.

    Each becomes RUNNING with the next attempt number and a lease of its own seconds, or of the order's where
    it has none; or CANCELLED, without an attempt, if it has expired. Rows locked by others are passed over.
    No two claims ever return the same attempt. While names are left alone it looks at a bounded number of
    jobs. A job with a lane goes there instead.
    """
    order = look(order, using=using, now=now)
    return in_order(order, engine(using).claim(order, worker=worker, using=using, now=now))


def look(order: Order, *, using: str, now: datetime | None = None) -> Order:
    """Find where the claim looks past the names that it leaves alone, if there are any."""
    if not order.without:
        return order
    jobs, levels = ready_jobs(using).filter(queue=order.queue), priorities(order.queue, using)
    among = paused_names.look(jobs, levels, order.without, order.past, using=using, now=now)
    return order._replace(among=among)


def in_order(order: Order, took: Taken) -> Taken:
    """Sort what was taken in queue order, and say how far the claim has looked."""
    turn = {queue: number for number, queue in enumerate(order.queues)}
    took.jobs.sort(key=lambda job: (turn[job.queue], -job.priority, job.due_at, job.job_id.int))
    full = len(took.jobs) + len(took.late) + len(took.lined) + took.passed == order.limit
    # Skipped jobs are still ready, so the next claim must not start behind them.
    if full or took.passed or order.among is None:
        return took._replace(past=order.past)
    return took._replace(past=order.among.past())


@past_unreadable
def scan(queues: Sequence[str] | None, *, using: str, now: datetime | None = None) -> dict[str, float]:
    """Return the queues with ready jobs, each with the seconds until its earliest comes due.

    Zero or less means due now. None asks for all queues. It reads only, one index step for each pair of
    queue and priority: this is the whole cost of an idle poll.
    """
    return engine(using).scan(queues, using=using, now=now)
