"""Reads the generations of locked keys, and locks those that wait to run."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from datetime import datetime
from itertools import batched
from time import sleep
from typing import NamedTuple
from uuid import UUID

from django.db import OperationalError, connections
from django.db.models import Exists, F, Func, IntegerField, OuterRef, Q, QuerySet, Subquery
from django.db.models.lookups import Exact

from django_backwave.base.timestamps import to_utc
from django_backwave.core.keys import GenerationStage
from django_backwave.core.outcome import DONE_CAUSE
from django_backwave.core.states import PENDING, TERMINAL, UNFINISHED, AttemptOutcome, JobState
from django_backwave.models import Attempt, Job, Key
from django_backwave.store.common.tags import any_tag_subquery
from django_backwave.store.database import compiled
from django_backwave.store.database.cluster import is_cluster_node
from django_backwave.store.database.compiled import Statement, compile_instance_select, compile_select
from django_backwave.store.database.locking import (
    UNUSED_ID,
    Moved,
    lock_rows,
    rollback_if_job_claimed,
    skip_locked,
)

#: Keys or jobs per statement.
BATCH_SIZE = 400

#: The sleeps between tries to lock a job on MySQL, where a blocking wait would keep unwanted locks.
LOCK_RETRY_SECONDS = tuple(0.002 * 2**n for n in range(10))


class Generation(NamedTuple):
    """One run of a key's work.

    ``new_index``: the job's index among this batch's new jobs, or None if the job is already stored.
    ``is_expired``: the job is pending but past its expiry, so no claim will run it.
    ``job``: the job's row, if the whole row was read.
    ``state`` is also SUCCEEDED for work that an operator has marked as done.
    """

    job_id: UUID
    number: int
    name: str
    enqueued_at: datetime
    standing: GenerationStage
    state: JobState = JobState.READY
    new_index: int | None = None
    is_expired: bool = False
    job: Job | None = None
    due_at: datetime | None = None
    expires_at: datetime | None = None

    @classmethod
    def from_job(cls, job: Job, at: datetime, *, started: bool) -> Generation:
        """Build the generation from a job's row. ``started`` says whether any attempt has started."""
        state, standing = effective_state(job), GenerationStage.STARTED
        if state in TERMINAL:
            standing = GenerationStage.SETTLED
        elif state in PENDING and not started:
            standing = GenerationStage.PENDING
        late = state in PENDING and job.expires_at is not None and to_utc(job.expires_at) <= at
        number, enqueued_at = job.generation or 0, to_utc(job.enqueued_at)
        due_at, expires_at = (each and to_utc(each) for each in (job.due_at, job.expires_at))
        return cls(
            job.pk,
            number,
            job.name,
            enqueued_at,
            standing,
            state,
            is_expired=late,
            due_at=due_at,
            expires_at=expires_at,
        )


def effective_state(job: Job) -> JobState:
    """Return a job's state for the purposes of its key: a job that is marked as done counts as SUCCEEDED."""
    is_done = job.state == JobState.CANCELLED and job.cause.startswith(DONE_CAUSE)
    return JobState.SUCCEEDED if is_done else JobState(job.state)


def match_keys(pairs: Iterable[tuple[str, str]]) -> Q:
    """Return a filter that matches any of these (queue, key) pairs."""
    keys: defaultdict[str, list[str]] = defaultdict(list)
    for queue, key in pairs:
        keys[queue].append(key)
    either = Q(pk__in=())
    for queue in keys:
        either |= Q(queue=queue, key__in=keys[queue])
    return either


def read_generations(rows: Sequence[Key], at: datetime, using: str) -> dict[UUID, list[Generation]]:
    """Return each key's unfinished generations and its last generation, newest first, by key id.

    A generation whose job has been pruned is omitted.
    """
    if not rows:
        return {}
    if len(rows) == 1 and (only := _read_single_generation(rows[0], at, using)):
        return {rows[0].pk: [only]}
    # If its worker has died, an attempt may have started before any heartbeat could record the start.
    begun = Q(started_at__isnull=False) | Q(outcome__in=(AttemptOutcome.ABANDONED, AttemptOutcome.RELEASED))
    begun_before = Exists(Attempt.objects.using(using).filter(begun, job_id=OuterRef("pk")))
    found: defaultdict[tuple[str, str | None], dict[UUID, Generation]] = defaultdict(dict)
    for batch in batched(rows, BATCH_SIZE):
        jobs = Job.objects.using(using).annotate(begun_before=begun_before)
        jobs = jobs.defer("payload", "output", "headers", "progress")
        # A UNION lets each query use its own index. An OR would read all stored generations of a key.
        last = jobs.filter(pk__in=[row.job_id for row in batch])
        either = match_keys((row.queue, row.key) for row in batch)
        for job in jobs.filter(either, state__in=UNFINISHED).union(last, all=True):
            begun_now = job.started_at is not None or job.begun_before
            found[job.queue, job.key][job.pk] = Generation.from_job(job, at, started=begun_now)
    return {
        row.pk: sorted(found[row.queue, row.key].values(), key=lambda generation: -generation.number)
        for row in rows
    }


def _read_single_generation(row: Key, at: datetime, using: str) -> Generation | None:
    """Fast path: return a key's last generation with its whole job row, or None if more must be read."""
    for job in _select_last_if_alone(row.job_id, row.queue, row.key, using=using):
        started = job.started_at is not None
        # If a job is pending again after a claim, only its attempt rows show whether it has ever started.
        is_known = started or job.attempt == 0 or job.state not in PENDING
        if is_known and (job.queue, job.key) == (row.queue, row.key):
            return Generation.from_job(job, at, started=started)._replace(job=job)
    return None


@compiled.cached_statement
def _select_last_if_alone(job_id: UUID, queue: str, key: str, *, using: str) -> Statement:
    jobs = Job.objects.using(using).filter(queue=queue, key=key)
    # Not EXISTS: for a key with many generations, PostgreSQL would expect an early match and scan the table.
    others = jobs.filter(state__in=UNFINISHED).exclude(pk=job_id).values(n=Func("pk", function="COUNT"))
    last = Job.objects.using(using).filter(Exact(Subquery(others, IntegerField()), 0), pk=job_id)
    return compile_instance_select(last.readable().annotate(a_tag=any_tag_subquery()))


def lock_pending_jobs(job_ids: Collection[UUID], using: str, *, savepoint: bool) -> bool:
    """Lock pending jobs. Returns False if any is no longer pending, and then leaves no running job locked.

    If a row turns out to be RUNNING after a wait for its lock, PostgreSQL keeps it locked until a rollback.
    Without a ``savepoint`` this raises Moved instead, and the caller must roll back.
    """
    return all(_lock_pending_batch(batch, using, savepoint) for batch in batched(sorted(job_ids), BATCH_SIZE))


def _lock_pending_batch(job_ids: Sequence[UUID], using: str, savepoint: bool) -> bool:
    if connections[using].vendor == "mysql":
        if (held := _lock_by_polling(job_ids, using)) and is_cluster_node(using):
            _touch_for_cluster_conflict(job_ids, using)
        return held
    with rollback_if_job_claimed(using, savepoint=savepoint):
        if len(_select_pending_for_update(job_ids, how=lock_rows, using=using)) < len(job_ids):
            raise Moved
        return True
    return False


def _touch_for_cluster_conflict(job_ids: Sequence[UUID], using: str) -> None:
    """Make a claim on another cluster node conflict with our transaction. Row locks don't reach other nodes.

    An UPDATE that changes nothing is not replicated, so change a column and change it back.
    """
    for step in (1, -1):
        Job.objects.using(using).filter(pk__in=job_ids).update(failures=F("failures") + step)


def _pending_queryset(job_ids: Collection[UUID], using: str) -> QuerySet[Job]:
    return Job.objects.using(using).filter(pk__in=job_ids, state__in=PENDING).order_by("pk")


@compiled.cached_statement
def _select_pending_for_update(
    job_ids: Collection[UUID], *, how: Callable[..., QuerySet[Job]], using: str
) -> Statement:
    return compile_select(how(_pending_queryset(job_ids, using), using=using).values_list("pk"))


def _lock_by_polling(job_ids: Sequence[UUID], using: str) -> bool:
    """Lock jobs by polling with SKIP LOCKED. After a blocking wait, MySQL keeps a lock despite a savepoint.

    A lock that outlasts the polling doesn't belong to a claim, so this finally does wait for it.
    """
    ids, count = [*job_ids, UNUSED_ID], len(job_ids)
    for pause in LOCK_RETRY_SECONDS:
        if len(_select_pending_for_update(ids, how=skip_locked, using=using)) == count:
            return True
        if _pending_queryset(ids, using).count() < count:
            return False
        sleep(pause)
    if len(_select_pending_for_update(ids, how=lock_rows, using=using)) == count:
        return True
    if _pending_queryset(ids, using).count() == count:
        raise OperationalError(
            "This transaction reads an old snapshot, in which a job with this key has not begun, and it has. "
            "Leave isolation_level as Django sets it, READ COMMITTED, or run the transaction again."
        )
    return False
