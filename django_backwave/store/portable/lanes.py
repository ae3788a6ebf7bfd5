"""Lists lanes, reads their first jobs and their gates, and starts their jobs through the ORM."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from itertools import batched, starmap
from uuid import UUID

from django.db import connections
from django.db.models import Q

from django_backwave.core import protocol
from django_backwave.core.bounds import LAST_ATTEMPT
from django_backwave.core.limits import Grant, Head, LimitRow, PlaceRow, Sight
from django_backwave.core.states import RUNNING, WAITING
from django_backwave.core.work import Claimed
from django_backwave.instants import to_utc
from django_backwave.models import Job, Limit, Place
from django_backwave.models.fields import InstantField
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import passing
from django_backwave.store.database.locking import NOBODY, unlocked, writing
from django_backwave.store.database.upsert import upsert
from django_backwave.store.orders import Order, Started, in_lane, waiting_jobs
from django_backwave.store.portable.claim import lease_jobs
from django_backwave.store.unreadable import require

#: The lanes whose first jobs one statement reads, and the jobs that a start passes over if they are locked.
HEADS, PASSED = 200, 50


def list_lanes(queue: str, below: str | None, size: int, using: str) -> tuple[list[str], bool]:
    """Return the lanes of a queue's next ``size`` jobs, last first, and whether there may be more."""
    jobs = waiting_jobs(using).filter(Q(lane__lt=below) if below else Q(), queue=queue, lane__gt="")
    lanes = list(jobs.order_by("-lane").values_list("lane", flat=True)[:size])
    require(all(isinstance(lane, str) for lane in lanes))
    return list(dict.fromkeys(filter(None, lanes))), len(lanes) == size


def read_heads(
    queue: str, lanes: Sequence[str], past: Mapping[str, protocol.Place], *, using: str, now: datetime | None
) -> list[Head]:
    """Return the next job of each lane that has one. In SQL, because SQLite's ORM unites no slices."""
    connection, heads = connections[using], list[Head]()
    at = InstantField().get_db_prep_value(clock.read(using, now), connection)
    head = f"""SELECT * FROM (
        SELECT lane, id, name, due_at FROM {connection.ops.quote_name(Job._meta.db_table)}
         WHERE state = {WAITING} AND queue = %s AND lane = %s AND due_at <= %s AND attempt < {LAST_ATTEMPT}
           AND (expires_at IS NULL OR expires_at > %s)
         ORDER BY priority DESC, due_at, id LIMIT 1) head"""
    with connection.cursor() as cursor:
        for batch in batched(lanes, HEADS):
            values = [value for lane in batch for value in (queue, lane, at, at)]
            cursor.execute(" UNION ALL ".join([head] * len(batch)), values)
            heads += starmap(_head, cursor.fetchall())
    return heads


def _head(lane: str, job_id: object, name: str, due_at: object) -> Head:
    require(isinstance(name, str))
    return Head(lane, UUID(str(job_id)), name, datetime.fromisoformat(str(due_at)).replace(tzinfo=UTC))


def read_gates(keys: Collection[str], using: str, now: datetime | None) -> Sight:
    """Read these rows of limits and lanes, with their places."""
    found = Limit.objects.using(using).readable().filter(pk__in=keys).values_list(*LimitRow._fields)
    rows = {key: LimitRow(key, to_utc(at), until and to_utc(until), *rest) for key, at, until, *rest in found}
    places = Place.objects.using(using).readable().filter(gate__in=keys)
    held = [
        PlaceRow(gate, number, fence, state == RUNNING)
        for gate, number, fence, state in places.values_list("gate", "number", "fence", Place.holder_state())
    ]
    return Sight(clock.read(using, now), rows, held)


def start(
    order: Order,
    grants: Sequence[Grant],
    past: Mapping[str, protocol.Place],
    *,
    worker: str,
    using: str,
    now: datetime | None,
) -> Started:
    """Start a job for each grant that still holds. Only PostgreSQL needs the hints in ``past``."""
    with writing(using):
        won = _still_valid(grants, using)
        at = clock.read(using, now)
        heads = {
            lane: _lock_first(order, lane, count, at, using)
            for lane, count in Counter(each.lane for each in won).items()
        }
        picked = [heads[grant.lane].pop(0) if heads[grant.lane] else NOBODY for grant in won]
        taken = lease_jobs(waiting_jobs(using), picked, worker=worker, lease=order.lease, at=at, using=using)
        passing("lane: jobs taken")
        jobs = {job.job_id: job for job in taken}
        started = [(grant, jobs.get(job_id)) for grant, job_id in zip(won, picked, strict=True)]
        _spend([(grant, job) for grant, job in started if job], at, using)
    return started


def _still_valid(grants: Sequence[Grant], using: str) -> list[Grant]:
    """Lock paces and places, and return the grants whose rows nobody has taken since they were read."""
    paces = Limit.objects.using(using).filter(pk__in={gate.row.key for each in grants for gate in each.paces})
    takes = dict(unlocked(paces, using=using).values_list("pk", "takes"))
    places = Place.objects.using(using).filter(pk__in=[place.id for each in grants for place in each.places])
    fences = dict(unlocked(places, using=using).values_list("pk", "fence"))
    return [
        grant
        for grant in grants
        if all(takes.get(gate.row.key) == gate.row.takes for gate in grant.paces)
        if all(fences.get(place.id) == place.fence for place in grant.places)
    ]


def _lock_first(order: Order, lane: str, count: int, at: datetime, using: str) -> list[UUID]:
    """Lock the first free jobs of a lane. By primary key, because a sort on MySQL locks all that it reads."""
    jobs = in_lane(order.queue, lane, using).filter(due_at__lte=at, attempt__lt=LAST_ATTEMPT)
    jobs = jobs.exclude(expires_at__lte=at).exclude(name__in=order.without)
    first, mine = list(jobs.values_list("pk", flat=True)[: count + PASSED]), list[UUID]()
    while tried := first[: count - len(mine)]:
        del first[: len(tried)]
        free = set(
            unlocked(jobs.filter(pk__in=[*tried, NOBODY]).order_by(), using=using).values_list(
                "pk", flat=True
            )
        )
        mine += [pk for pk in tried if pk in free]
    return mine


def _spend(started: Sequence[tuple[Grant, Claimed]], at: datetime, using: str) -> None:
    places = [
        Place(place.id, place.gate, place.number, job.job_id, job.attempt, grant.fence or 0)
        for grant, job in started
        for place in grant.places
    ]
    upsert(Place, places, ["job_id", "attempt", "fence"], using=using)
    for gate, count in Counter(gate for grant, _ in started for gate in grant.paces).items():
        level = max(0.0, gate.level - (at - gate.at).total_seconds() * gate.rate)
        rows = Limit.objects.using(using).filter(pk=gate.row.key)
        rows.update(spent=level + count, spent_at=at, takes=gate.row.next_takes)
