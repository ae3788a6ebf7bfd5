"""Corrects the timestamps that were written while the database's clock was ahead (G10).

Some timestamps record when a row was written. If one lies in the future, the clock has gone back since. The
row is then treated as written now, and the end of its wait moves back by the same amount. The real write was
earlier than now, so no wait becomes shorter than it should be.

A timestamp that the user may have chosen is never moved. That excludes ``run_after``, ``expires``, the end of
a step's sleep or wait, and the due time of a job that was replaced, requeued, rescheduled or woken meanwhile.
The finish times of jobs are not moved either, so those jobs are pruned later.

``store/enqueue/unique/keys.py`` corrects a key at its next enqueue, because no index finds such keys.
"""

from collections.abc import Collection, Iterator
from datetime import datetime
from functools import partial
from itertools import batched
from typing import Any, NamedTuple, Self
from uuid import UUID

from django.db import connections
from django.db.models import F, Q, QuerySet

from django_backwave.base.timestamps import to_utc
from django_backwave.core.bounds import CLOCK_TOLERANCE_SECONDS
from django_backwave.core.bridge import FLUSH
from django_backwave.core.states import PENDING, AttemptOutcome
from django_backwave.models import Action, Attempt, Consumer, Job, Lease, Limit, Worker
from django_backwave.models.fields import InstantField, timestamp_order
from django_backwave.models.readable import require_readable
from django_backwave.store.common.pending_jobs import ready_jobs, waiting_jobs
from django_backwave.store.common.quarantine import quarantining_unreadable
from django_backwave.store.database import clock, notify
from django_backwave.store.database.locking import UNUSED_ID, force_index, skip_locked, write_transaction
from django_backwave.store.reads.lookups import MAX_SILENCE_SECONDS

#: The number of jobs that one statement checks.
SCAN_BATCH_SIZE = 5000

#: The number of rows that one transaction corrects.
WRITE_BATCH_SIZE = 250


def latest_plausible_time(using: str, now: datetime | None) -> datetime:
    """Return the latest time at which a row can have been written, allowing for small clock adjustments."""
    return clock.add_seconds(clock.read(using, now), CLOCK_TOLERANCE_SECONDS)


class TimestampCorrector:
    """Corrects rows that were written while the database's clock was ahead, one batch per ``step()``."""

    def __init__(self, lease: float) -> None:
        """Start before the first pass. ``lease``: the length of this worker's leases, in seconds."""
        self._lease = lease
        self._ranges: list[_IndexRange] = []  # a stack: the last range is scanned next

    @property
    def is_under_way(self) -> bool:
        """Whether the current pass has more jobs to check."""
        return bool(self._ranges)

    @quarantining_unreadable
    def step(self, *, using: str, now: datetime | None = None) -> int:
        """Correct the next batch, and return how many rows changed. Locked rows wait for the next pass."""
        future_from, count = latest_plausible_time(using, now), 0
        if not self._ranges:
            count += _rewind_limits(future_from, using, now) + _rewind_leases(
                self._lease, future_from, using, now
            )
            self._ranges = _index_ranges_to_scan(using)
        while self._ranges:
            suspects, remaining = self._ranges[-1].scan_batch(future_from, using)
            self._ranges[-1:] = remaining
            count += sum(_rewind_due_times(ids, using, now) for ids in batched(suspects, WRITE_BATCH_SIZE))
            if remaining:
                break
        if count:
            notify.wake_workers({notify.ANY_QUEUE}, using=using)
        return count


# Each function below reads the clock again after it has read its rows. Compared with an earlier reading, a
# row that was written meanwhile would seem to lie in the future.


def _rewind_limits(future_from: datetime, using: str, now: datetime | None) -> int:
    """Move back ``spent_at`` and ``closed_until`` of limits written in the future; return how many."""
    limits = Limit.objects.using(using).only("spent_at", "closed_until").readable()
    count = 0
    for keys in batched(
        limits.filter(spent_at__gt=future_from).values_list("pk", flat=True)[:SCAN_BATCH_SIZE],
        WRITE_BATCH_SIZE,
    ):
        with write_transaction(using):
            rows = list(skip_locked(limits.filter(pk__in=keys), using=using))
            at = clock.read(using, now)
            for row in rows:
                if (ahead := to_utc(row.spent_at) - at).total_seconds() > CLOCK_TOLERANCE_SECONDS:
                    until = row.closed_until and to_utc(row.closed_until) - ahead
                    count += (
                        Limit.objects.using(using).filter(pk=row.pk).update(spent_at=at, closed_until=until)
                    )
    return count


def _rewind_leases(default_lease: float, future_from: datetime, using: str, now: datetime | None) -> int:
    """Shorten leases that end too late, and reset a future ``seen_at`` of workers and consumers.

    Return the number of changed rows.
    """
    workers = Worker.objects.using(using).filter(seen_at__gt=future_from).only("seen_at").readable()
    seen = {row.pk: to_utc(row.seen_at) for row in workers}
    leases = Lease.objects.using(using).only("worker", "lease_seconds", "lease_expires_at").readable()
    found = leases.filter(lease_expires_at__gt=future_from).order_by(
        timestamp_order("lease_expires_at", descending=True)
    )
    left = partial(_max_lease_seconds_left, seen=seen, default_lease=default_lease)
    late = {
        row.pk: row.worker
        for row in found[:SCAN_BATCH_SIZE]
        if _lease_ends_too_late(row, left(row), future_from)
    }
    count = 0
    for ids in batched(list(late), WRITE_BATCH_SIZE):
        with write_transaction(using):
            rows = list(skip_locked(leases.filter(pk__in=[*ids, UNUSED_ID]), using=using))
            at = clock.read(using, now)
            for row in rows:
                del late[row.pk]
                if (seconds := left(row)) is not None and _lease_ends_too_late(row, seconds, at):
                    lease = Lease.objects.using(using).filter(pk=row.pk)
                    count += lease.update(lease_expires_at=clock.add_seconds(at, seconds))
    consumers = Consumer.objects.using(using).filter(seen_at__gt=future_from).only("seen_at").readable()
    # Skip workers with a lease that was locked above. The next pass needs their uncorrected ``seen_at`` to
    # work out how long that lease may last.
    for model, names in ((Worker, seen.keys() - late.values()), (Consumer, [row.pk for row in consumers])):
        for name in names:
            at = clock.read(using, now)
            ahead = model._base_manager.using(using).filter(
                pk=name, seen_at__gt=clock.add_seconds(at, CLOCK_TOLERANCE_SECONDS)
            )
            count += ahead.update(seen_at=at)
    return count


def _max_lease_seconds_left(row: Any, *, seen: dict[str, datetime], default_lease: float) -> float | None:
    """Return the most seconds that can be left of a lease; None if that is unknown.

    Unless the job has its own ``lease_seconds``, the lease's length is not stored. But no more of it can be
    left than when its worker was last seen. The result is never so short that a live worker can't renew it.
    """
    if row.lease_seconds is not None:
        return float(row.lease_seconds)
    if (
        row.worker not in seen
        or (left := (to_utc(row.lease_expires_at) - seen[row.worker]).total_seconds()) < 0
    ):
        return None
    return max(left, default_lease, MAX_SILENCE_SECONDS)


def _lease_ends_too_late(row: Any, seconds: float | None, at: datetime) -> bool:
    return seconds is not None and to_utc(row.lease_expires_at) > clock.add_seconds(at, seconds)


def _rewind_due_times(ids: Collection[UUID], using: str, now: datetime | None) -> int:
    """Move back the due times that were computed from an enqueue or from the end of an attempt."""
    jobs, history = Job.objects.using(using), Attempt.objects.using(using)
    with write_transaction(using):
        pending = jobs.filter(pk__in=[*ids, UNUSED_ID], state__in=PENDING)
        read = pending.only("name", "enqueued_at", "due_at", "unroutable_since").readable()
        rows = list(skip_locked(read, using=using))
        chosen = Action.objects.using(using).filter(job_id__in=ids, verb="reschedule")
        rescheduled = set(chosen.values_list("job_id", flat=True))
        attempts = history.filter(job_id__in=ids).only("job_id", "outcome", "started_at", "finished_at")
        last = {each.job_id: each for each in attempts.readable().order_by("number")}
        at = clock.read(using, now)
        future_from, due_now, count = clock.add_seconds(at, CLOCK_TOLERANCE_SECONDS), [], 0
        for row in rows:
            due_at, attempt = to_utc(row.due_at), last.get(row.pk)
            if row.pk in rescheduled or due_at <= future_from:
                continue
            # Make a job due now if it was enqueued without a delay. Do the same for a job that flushes
            # RabbitMQ messages: the user didn't choose its delay, and an early flush does no harm.
            if due_at == to_utc(row.enqueued_at) or row.name == FLUSH:
                due_now.append(row.pk)
            elif (
                attempt
                and future_from < to_utc(attempt.finished_at) <= due_at
                and not _may_be_replaced(row, attempt)
            ):
                ahead = to_utc(attempt.finished_at) - at
                since = row.unroutable_since and min(to_utc(row.unroutable_since), at)
                count += jobs.filter(pk=row.pk).update(due_at=due_at - ahead, unroutable_since=since)
                # Move the attempt back too, or the next pass would move the job again.
                history.filter(pk=attempt.pk).update(started_at=F("started_at") - ahead, finished_at=at)
        return count + jobs.filter(pk__in=due_now).update(due_at=at)


def _may_be_replaced(job: Job, last: Attempt) -> bool:
    """Whether the job has never started, so that a replacement may have given it a new ``run_after``."""
    has_started = last.started_at is not None or last.outcome == AttemptOutcome.ABANDONED
    return not has_started and job.unroutable_since is None


# Finding the jobs.

# Selects the jobs that are due in the future, and whose enqueue or an attempt's end lies in the future too.
# The query avoids EXISTS, which the planner might turn into a join that reads all attempts.
_FUTURE_JOBS_SQL = """
    WITH job (id, due_at, enqueued_at) AS ({jobs})
    SELECT id FROM job
     WHERE CASE WHEN due_at <= %s THEN 0
                WHEN enqueued_at > %s THEN 1
                ELSE (SELECT 1 FROM {attempts} WHERE job_id = job.id AND finished_at > %s LIMIT 1) END = 1
"""


class _IndexRange(NamedTuple):
    """The jobs in a range of an index. ``order``: the columns of the index that differ within the range."""

    index_name: str
    whole: QuerySet[Job]
    order: tuple[str, ...]
    equal: Q = Q()
    beyond: Q = Q()

    def scan_batch(self, future_from: datetime, using: str) -> tuple[list[UUID], list[Self]]:
        """Check one batch; return the jobs with future timestamps, and the index ranges left to check."""
        connection, columns = connections[using], [each.lstrip("-") for each in self.order]
        order = (timestamp_order(each) if each == "due_at" else each for each in self.order)
        jobs = self.whole.filter(self.equal, self.beyond).order_by(*order)
        first = jobs.values_list("id", "due_at", "enqueued_at")[:SCAN_BATCH_SIZE]
        sql, params = first.query.get_compiler(using).as_sql()
        sql = _FUTURE_JOBS_SQL.format(jobs=sql, attempts=connection.ops.quote_name(Attempt._meta.db_table))
        with force_index(self.index_name, using), connection.cursor() as cursor:
            cursor.execute(sql, [*params, *[InstantField().get_db_prep_value(future_from, connection)] * 3])
            suspects = [UUID(str(pk)) for (pk,) in cursor.fetchall()]
            ends = list(jobs.values_list(*columns)[SCAN_BATCH_SIZE - 1 : SCAN_BATCH_SIZE])
        return suspects, list(self._ranges_after(ends[0], using)) if ends else []

    def _ranges_after(self, end: tuple[Any, ...], using: str) -> Iterator[Self]:
        """Yield the ranges that together cover the index after the position ``end``, the nearest last.

        A single query with OR would read the index from its start.
        """
        equal = self.equal
        for place, (by, value) in enumerate(zip(self.order, end, strict=True)):
            column = by.lstrip("-")
            rest = partial(self._replace, order=self.order[place:], equal=equal)
            if column == "lane" and value is None:
                # Jobs without a lane wait for parents, and need no check. PostgreSQL sorts a queue's lanes
                # before these jobs, but MySQL after them, so on MySQL the lanes are still to come.
                if not connections[using].features.nulls_order_largest:
                    yield rest(beyond=Q(lane__isnull=False))
                return
            require_readable(value is not None)
            yield rest(beyond=Q((f"{column}__lt" if by.startswith("-") else f"{column}__gt", value)))
            equal &= Q((column, value))


def _index_ranges_to_scan(using: str) -> list[_IndexRange]:
    """Return the index ranges that a pass checks: the jobs in lanes, and the ready jobs.

    A job that waits for a parent is corrected once it is ready.
    """
    waiting = waiting_jobs(using)
    if connections[using].vendor == "sqlite":  # on SQLite, ``backwave_waiting`` has only jobs with a lane
        waiting = waiting.filter(lane__isnull=False)
    return [
        _IndexRange("backwave_waiting", waiting, ("queue", "lane", "-priority", "due_at", "id")),
        _IndexRange("backwave_claim", ready_jobs(using), ("queue", "priority", "due_at", "id")),
    ]
