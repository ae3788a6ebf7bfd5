"""Checks the lanes in which jobs wait under a limit."""

from collections.abc import Iterable, Iterator
from datetime import datetime

from django_backwave.reasons import reason
from django_backwave.store.database import clock
from django_backwave.store.doctor.backlog import warning
from django_backwave.store.doctor.results import Limits, Result, Severity, counted, listed
from django_backwave.store.orders import waiting_jobs
from django_backwave.store.reads import limits as reads
from django_backwave.store.reads import monitor
from django_backwave.store.reads.lane_waits import Cause, Wait
from django_backwave.store.reads.status import unserved_queues

LANE_CHECKS = ("stopped-lanes", "unserved-lanes", "full-lanes")


def check_lanes(limits: Limits, *, using: str, now: datetime | None) -> Iterator[Result]:
    """Report the longest lanes if nothing starts in them, or if more runs than is allowed now."""
    lanes = reads.waiting(using=using)
    if not lanes:
        return
    at = clock.read(using, now)
    gates = [
        each for its in reads.gates_of_lanes(lanes[: limits.rows], at, using=using) for each in its.items()
    ]
    shut = (each for limit, gate in gates for each in reads.why_shut(limit, gate))
    stopped = {
        each.text: each
        for each in shut
        if each.act or (each.values["slowed"] and each.values["seconds"] > limits.pause_age)
    }
    yield from warning("stopped-lanes", list(stopped.values()))

    old = waiting_jobs(using).filter(lane__gt="", due_at__lt=clock.after(at, -limits.unserved))
    queues = unserved_queues({queue for _, queue, _ in lanes}, monitor.live_workers(using=using, now=at))
    yield from warning(
        "unserved-lanes",
        [reason("queue-unserved", queue=queue) for queue in queues if old.filter(queue=queue).exists()],
    )

    if full := sorted(
        {gate.row.key for _, gate in gates if gate and gate.held > (gate.numbers.at_once or gate.held)}
    ):
        text = f"{counted(len(full), 'limit')} with more running than is allowed now: {listed(full)}."
        yield Result(check="full-lanes", severity=Severity.NOTE, text=text)


def check_behind(waits: Iterable[Wait], limits: Limits) -> Iterator[Result]:
    """Report the full limits behind which jobs have waited for long."""
    late = [wait for wait in waits if wait.cause is Cause.FULL and wait.age > limits.due_age]
    yield from warning("behind-limits", [wait.behind() for wait in late])
