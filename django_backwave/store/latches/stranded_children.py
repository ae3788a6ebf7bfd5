"""Frees the children that still wait although all their latches are open.

That can't happen on a database with one writer. With several, row locks don't reach across nodes: the last
two parents may each see the other's latch shut, and both leave the child alone. No flag marks such a child,
so this module scans all waiting jobs. It is a safety net, and does not make several writers supported.
"""

from datetime import datetime
from itertools import batched
from typing import NamedTuple
from uuid import UUID

from django.db import connections
from django.db.models import QuerySet

from django_backwave.core.latches import opens_latch
from django_backwave.core.states import REQUEUEABLE, WAITING, JobState
from django_backwave.models import Job, Latch
from django_backwave.models.fields import timestamp_order
from django_backwave.models.readable import require_readable
from django_backwave.store.common.pending_jobs import waiting_jobs
from django_backwave.store.common.quarantine import quarantining_unreadable
from django_backwave.store.common.random_rows import rows_from_random_id
from django_backwave.store.database import clock
from django_backwave.store.database.locking import UNUSED_ID, force_index, write_transaction
from django_backwave.store.latches import queries, unblock

#: The number of waiting jobs that one statement checks.
BATCH_SIZE = 5000

# Selects the waiting jobs outside lanes that have latches, all of them open. A job with no latch at all is
# left out, because nothing shows that its parents have ended. The query avoids EXISTS, which the planner
# might turn into joins that read all latches.
_STRANDED = """
    SELECT id FROM ({jobs}) job
     WHERE CASE WHEN lane IS NOT NULL THEN 0
                WHEN (SELECT 1 FROM {latches} WHERE child_id = job.id AND ended_as IS NULL LIMIT 1) = 1 THEN 0
                ELSE (SELECT 1 FROM {latches} WHERE child_id = job.id LIMIT 1) END = 1
"""


class IndexPosition(NamedTuple):
    """The position of a job in the database index of waiting jobs, from which a scan continues."""

    queue: str
    lane: str | None
    priority: int
    due_at: datetime
    id: UUID


class StrandedChildScan:
    """Finds children that still wait although all their parents have ended, a batch of jobs at a time."""

    def __init__(self, *, with_random_batch: bool = False) -> None:
        """``with_random_batch``: the first step also checks random children, as no other may follow."""
        self._needs_random_batch = with_random_batch
        self._last: IndexPosition | None = None

    @property
    def is_under_way(self) -> bool:
        """Whether the current pass has more jobs to check."""
        return self._last is not None

    @quarantining_unreadable
    def step(self, *, using: str, now: datetime | None = None) -> list[UUID]:
        """In the next batch, free or cancel the jobs whose parents have all ended; return their ids."""
        found, last = list[UUID](), None
        with force_index("backwave_waiting", using):
            for jobs in _waiting_jobs_after(self._last, using):
                found += _find_stranded_children(jobs, using)
                if last := _end_of_batch(jobs, using):
                    break
        if last and self._needs_random_batch:
            found += _find_stranded_children(_pick_random_children(using), using)
        self._last, self._needs_random_batch = last, False
        return [pk for ids in batched(found, unblock.BATCH_SIZE) for pk in _free_or_cancel(ids, using, now)]


def _pick_random_children(using: str) -> QuerySet[Job]:
    latches = rows_from_random_id(Latch.objects.using(using).only("child_id").readable())
    states = queries.states_by_id(latches.values_list("child_id", flat=True)[: queries.BATCH_SIZE], using)
    # The unused id keeps the list from being empty, for which the ORM compiles no SQL.
    return queries.jobs_by_id([UNUSED_ID, *(pk for pk, state in states.items() if state == WAITING)], using)


def _waiting_jobs_after(last: IndexPosition | None, using: str) -> list[QuerySet[Job]]:
    """Return querysets that together cover the waiting jobs after ``last``, in the order of their index.

    A single query with OR would read the index from its start.
    """
    vendor, order = connections[using].vendor, (timestamp_order("due_at"), "id")
    jobs = waiting_jobs(using).order_by("queue", "lane", "-priority", *order)
    if vendor == "sqlite":  # on SQLite, waiting children are in the index that claims use, with another order
        jobs = jobs.order_by("queue", "priority", *order)
    if last is None:
        return [jobs]
    queue, later_queues = jobs.filter(queue=last.queue), jobs.filter(queue__gt=last.queue)
    if vendor == "sqlite":
        later_priorities = queue.filter(priority__gt=last.priority)
    elif last.lane is not None:
        # Skip the rest of this queue's jobs in lanes. Children have no lane, and PostgreSQL sorts that NULL
        # last, so they are still to come. MySQL sorts it first, so they have been checked.
        return [later_queues] if vendor == "mysql" else [queue.filter(lane=None), later_queues]
    else:
        queue = queue.filter(lane=None)
        # To read the index without a sort, MariaDB needs an ORDER BY without the lane; PostgreSQL, with it.
        if vendor == "mysql":
            queue = queue.order_by("-priority", *order)
        later_priorities = queue.filter(priority__lt=last.priority)
    return [
        queue.filter(priority=last.priority, due_at=last.due_at, id__gt=last.id),
        queue.filter(priority=last.priority, due_at__gt=last.due_at),
        later_priorities,
        later_queues,
    ]


def _find_stranded_children(jobs: QuerySet[Job], using: str) -> list[UUID]:
    connection = connections[using]
    sql, params = jobs.values("id", "lane")[:BATCH_SIZE].query.get_compiler(using).as_sql()
    with connection.cursor() as cursor:
        cursor.execute(
            _STRANDED.format(jobs=sql, latches=connection.ops.quote_name(Latch._meta.db_table)), params
        )
        return [UUID(str(pk)) for (pk,) in cursor.fetchall()]


def _end_of_batch(jobs: QuerySet[Job], using: str) -> IndexPosition | None:
    """Return the position of the last job of a full batch, or None if there are fewer jobs."""
    for row in jobs.values_list(*IndexPosition._fields)[BATCH_SIZE - 1 : BATCH_SIZE]:
        _, _, priority, due_at, _ = row
        require_readable(isinstance(priority, int) and isinstance(due_at, datetime))
        return IndexPosition._make(row)
    return None


def _free_or_cancel(child_ids: tuple[UUID, ...], using: str, now: datetime | None) -> list[UUID]:
    """Free or cancel children whose parents have all ended, and return their ids. Skip locked children."""
    with write_transaction(using):
        locked = queries.jobs_by_id(list(queries.lock_skipping_locked(child_ids, using)), using).filter(
            queries.WAITS_FOR_OTHER_JOBS
        )
        # Check again under the lock, because a requeue may have shut a latch since the scan.
        shut = queries.any_latch_id(queries.shut_latches(using), "child_id")
        ids = [pk for pk, latch in locked.values_list("pk", shut) if latch is None]
        failures = Latch.objects.using(using).filter(child_id__in=ids, ended_as__in=REQUEUEABLE)
        rows = failures.values_list(*unblock.LatchRow._fields, "ended_as", unblock.wait_step_of_child())
        ends = {unblock.LatchRow._make(columns): JobState(state) for *columns, state, _ in rows}
        with_parts = {child for _, _, child, *_, wait_step in rows if wait_step is not None}
        failed = [each for each, state in ends.items() if not opens_latch(each.if_failed, state)]
        to_cancel = {
            each.child_id: (each.parent_id, ends[each])
            for each in unblock.cancelling_latches(failed, with_parts, using)
        }
        at = clock.current_time(using, now)
        for (parent, state), children in unblock.group_by_key(to_cancel.items()).items():
            unblock.cancel_children(children, parent, state, at, using)
        unblock.free_children(set(ids) - to_cancel.keys(), at, using)
    return ids
