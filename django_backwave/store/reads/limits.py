"""Reads who holds places and who waits, for the admin, the status command, the doctor and ``why``."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from datetime import datetime
from itertools import batched

from django.db.models import Count, Q, QuerySet

from django_backwave.core.limits import Gate, lane_of, limit_of
from django_backwave.core.states import RUNNING
from django_backwave.models import Job, Limit, Place
from django_backwave.reasons import Reason, reason
from django_backwave.store.database import clock
from django_backwave.store.orders import in_lane, waiting_jobs
from django_backwave.store.portable.lanes import read_gates

#: The jobs before one that are counted.
MOST_AHEAD = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class LaneStatus:
    """A lane of one queue. ``running`` and the numbers are its gate's, which other lanes may share."""

    lane: str
    queue: str
    waiting: int
    running: int | None = None
    at_once: int | None = None
    starts: int | None = None
    per: float | None = None
    closed_until: datetime | None = None


def under(name: str, column: str) -> Q:
    """Return the condition that a column names a limit or one of its lanes."""
    return Q(**{column: name}) | Q(**{f"{column}__gte": lane_of(name), f"{column}__lt": f"{name}0"})


def rules(*, using: str) -> QuerySet[Limit]:
    """Return the limits' own rows."""
    return Limit.objects.using(using).readable().exclude(pk__contains="/").order_by("pk")


def waiting(*, using: str) -> list[tuple[str, str, int]]:
    """Return lane, queue and number of waiting jobs, the longest first. It reads the index of lanes once."""
    jobs = waiting_jobs(using).filter(lane__gt="").only("queue", "lane").readable()
    rows = jobs.order_by().values_list("queue", "lane").annotate(count=Count("*"))
    return sorted(((lane, queue, count) for queue, lane, count in rows), key=lambda row: (-row[2], row))


def gates(lanes: Collection[str], at: datetime, *, using: str) -> dict[str, Gate]:
    """Return the gates of the lanes whose limits have rows."""
    found: dict[str, Gate] = {}
    for batch in batched(lanes, 500):
        found |= read_gates({*batch, *map(limit_of, batch)}, using, at).gates(batch)
    return found


def statuses(lanes: list[tuple[str, str, int]], at: datetime, *, using: str) -> list[LaneStatus]:
    """Add their gates to lanes that ``waiting`` has returned."""
    found, result = gates({lane for lane, _, _ in lanes}, at, using=using), []
    for lane, queue, count in lanes:
        values = {}
        if gate := found.get(lane):
            values = gate.numbers._asdict()
            values["running"] = None if gate.numbers.at_once is None else gate.held
            values["closed_until"] = gate.row.closed_until if gate.closed_for > 0 else None
        result.append(LaneStatus(lane=lane, queue=queue, waiting=count, **values))
    return result


def held(*, using: str) -> QuerySet[Place]:
    """Return the places that jobs hold, the longest held first."""
    places = Place.objects.using(using).readable().alias(state=Place.holder_state())
    return places.filter(state=RUNNING).order_by("fence")


def why_shut(gate: Gate | None, lane: str) -> Iterator[Reason]:
    """Say why nothing starts through a gate, whoever holds its places."""
    if gate is None:
        yield reason("limit-unknown", limit=limit_of(lane))
    elif gate.numbers.at_once == 0:
        yield reason("limit-stopped", limit=gate.row.key)
    elif gate.opens_in:
        slowed, until = gate.closed_for > 0, clock.after(gate.at, gate.opens_in)
        wording = "limit-closed" if slowed else "limit-closed/pace"
        yield reason(wording, until=until, limit=gate.row.key, slowed=slowed, seconds=gate.opens_in)


def why_in_lane(job: Job, at: datetime, *, using: str) -> Iterator[Reason]:
    """Say what its limit means for a job."""
    lane = job.lane or ""
    gate = gates([lane], at, using=using).get(lane)
    yield from why_shut(gate, lane)
    if gate and gate.numbers.at_once and gate.held >= gate.numbers.at_once:
        for place in held(using=using).filter(gate=gate.row.key)[:1]:
            seconds = max(0.0, at.timestamp() - place.fence / 1e6)
            yield reason(
                "limit-full", limit=gate.row.key, count=gate.held, job=str(place.job_id), seconds=seconds
            )
    first = list(in_lane(job.queue, lane, using).values_list("pk", flat=True)[:MOST_AHEAD])
    count = first.index(job.pk) if job.pk in first else len(first)
    wording = {0: "limit-turn/first", MOST_AHEAD: "limit-turn/many"}.get(count, "limit-turn")
    yield reason(wording, lane=lane.removesuffix("/"), count=count, at_least=count == MOST_AHEAD)
