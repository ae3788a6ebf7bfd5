"""Checks the lanes in which jobs wait under a limit."""

from collections.abc import Iterator
from datetime import datetime

from django_backwave.reasons import reason
from django_backwave.store.database import clock
from django_backwave.store.doctor.backlog import warning
from django_backwave.store.doctor.results import Limits, Result, Severity, counted, listed
from django_backwave.store.orders import waiting_jobs
from django_backwave.store.reads import limits as reads
from django_backwave.store.reads import monitor
from django_backwave.store.reads.status import unserved_queues

LANE_CHECKS = ("stopped-lanes", "unserved-lanes", "full-lanes")


def check_lanes(limits: Limits, *, using: str, now: datetime | None) -> Iterator[Result]:
    """Report the longest lanes if nothing starts in them, or if more runs than is allowed now."""
    lanes = reads.waiting(using=using)
    if not lanes:
        return
    at, names = clock.read(using, now), [lane for lane, _, _ in lanes[: limits.rows]]
    gates = reads.gates(names, at, using=using)
    shut = (each for lane in names for each in reads.why_shut(gates.get(lane), lane))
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
        {gate.row.key for gate in gates.values() if gate.held > (gate.numbers.at_once or gate.held)}
    ):
        text = f"{counted(len(full), 'limit')} with more running than is allowed now: {listed(full)}."
        yield Result(check="full-lanes", severity=Severity.NOTE, text=text)
