"""Claims jobs: picks rows, then takes them with a guarded UPDATE, which is safe even without row locks."""

from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime
from functools import cache
from itertools import chain, starmap
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import QuerySet

from django_backwave.core.bounds import LAST_ATTEMPT
from django_backwave.core.states import RUNNING, WAITING
from django_backwave.core.work import CLAIMED, Claimed
from django_backwave.instants import to_utc
from django_backwave.models import Job, Lease
from django_backwave.models.job import JSON_COLUMNS
from django_backwave.models.readable import stored_type
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import passing
from django_backwave.store.database.locking import unlocked, writing
from django_backwave.store.ends import cancel_late
from django_backwave.store.orders import Order, Taken, priorities, ready_jobs
from django_backwave.store.paused_names import PausedNames
from django_backwave.store.unreadable import require


def claim(order: Order, *, worker: str, using: str, now: datetime | None) -> Taken:
    """Claim the ordered jobs, and cancel the expired ones among them."""
    with writing(using):
        at = clock.read(using, now)
        picked = _pick(order, at, using)
        if not picked:
            return Taken([], [])
        late = [pick.job_id for pick in picked if pick.expires_at and to_utc(pick.expires_at) <= at]
        lined = {
            pick.job_id: (pick.queue, pick.lane)
            for pick in picked
            if pick.lane is not None and pick.job_id not in late
        }
        if lined:
            require(all(isinstance(lane, str) for _, lane in lined.values()))
            ready_jobs(using).filter(pk__in=lined).update(state=WAITING)
        in_time = [pick for pick in picked if pick.job_id not in late and pick.lane is None]
        soon = [pick.job_id for pick in in_time if not pick.may_wait]
        passed = set(soon[order.slots :])
        wanted = [pick.job_id for pick in in_time if pick.job_id not in passed]
        gone = cancel_late(late, at=at, using=using)
        jobs = lease_jobs(ready_jobs(using), wanted, worker=worker, lease=order.lease, at=at, using=using)
        return Taken(jobs, gone, len(passed), lined=tuple(lined.values()))


class _Pick(NamedTuple):
    """A row that a claim may take, with what decides about that."""

    job_id: UUID
    expires_at: datetime | None
    failures: int
    max_attempts: int
    queue: str
    lane: str | None

    @property
    def may_wait(self) -> bool:
        return may_wait(self.failures, self.max_attempts, self.expires_at)


def may_wait(failures: int, max_attempts: int, expires_at: datetime | None) -> bool:
    """Whether a job may be claimed ahead of a free slot, as ``Claimed.may_wait`` has it."""
    return failures == 0 and max_attempts > 1 and expires_at is None


def _pick(order: Order, at: datetime, using: str) -> list[_Pick]:
    picked: dict[UUID, _Pick] = {}
    for due in chain.from_iterable(_due(queue, at, using, order.among) for queue in order.queues):
        room = due.order_by("due_at", "pk")[: order.limit - len(picked)]
        rows = unlocked(room, using=using).values_list("pk", *_Pick._fields[1:])
        picked |= {pick.job_id: pick for pick in starmap(_Pick, rows)}
        if len(picked) == order.limit:
            break
    return list(picked.values())


def _due(queue: str, at: datetime, using: str, among: PausedNames | None) -> Iterator[QuerySet[Job]]:
    """Yield a queue's due jobs, priority by priority, or in smaller parts while names are paused."""
    for priority in among.windows if among else priorities(queue, using):
        due = ready_jobs(using).filter(
            queue=queue, priority=priority, due_at__lte=at, attempt__lt=LAST_ATTEMPT
        )
        yield from among.parts(due, priority) if among else (due,)


def lease_jobs(
    among: QuerySet[Job], picked: list[UUID], *, worker: str, lease: float, at: datetime, using: str
) -> list[Claimed]:
    """Take the jobs picked, except for those that somebody else took where they could not be locked."""
    rows = among.filter(pk__in=picked).values_list(*_SELECTED)
    groups: defaultdict[tuple[int, float], list[Claimed]] = defaultdict(list)
    for row in rows:
        job = _claimed(row, at)
        groups[job.attempt, lease if job.lease_seconds is None else job.lease_seconds].append(job)
    taken = []
    for (attempt, seconds), jobs in groups.items():
        ids = [job.job_id for job in jobs]
        changed = among.filter(pk__in=ids, attempt=attempt).update(
            attempt=attempt + 1,
            worker=worker,
            started_at=None,
            progress=None,
            lease_expires_at=clock.after(at, seconds),
            state=RUNNING,
        )
        if changed < len(ids):
            mine = Lease.objects.using(using).of(ids).held_by(worker, attempt + 1)
            held = set(mine.values_list("pk", flat=True))
            jobs = [job for job in jobs if job.job_id in held]
        passing("claim: group taken")
        taken += [job._replace(attempt=attempt + 1) for job in jobs]
    return taken


_COLUMNS = [*CLAIMED, "due_at", "enqueued_at", "unroutable_since", "expires_at"]


#: JSON stays text: handlers' threads decode it.
_SELECTED = [Job.as_stored(name) if name in JSON_COLUMNS else name for name in _COLUMNS]


@cache
def _fit(*kinds: type) -> bool:
    """Whether these are types of the columns read. Almost all rows have the same, so the answer is kept."""
    return all(map(issubclass, kinds, (stored_type(Job._meta.get_field(name)) for name in _COLUMNS)))


def _claimed(row: tuple[Any, ...], at: datetime) -> Claimed:
    require(_fit(*map(type, row)))
    *plain, due_at, enqueued_at, unroutable_since, expires_at = row
    since = None if unroutable_since is None else (at - to_utc(unroutable_since)).total_seconds()
    job = Claimed._make((*plain, to_utc(due_at), to_utc(enqueued_at), at, since, True, None, None, ()))
    return job._replace(may_wait=may_wait(job.failures, job.max_attempts, expires_at))
