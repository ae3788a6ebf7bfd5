"""Reads jobs, attempts and workers. Use the write alias, because a replica may lag behind."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from functools import cache
from itertools import batched
from typing import Any, NamedTuple
from uuid import UUID

from django.db import connections
from django.db.models import Exists, OuterRef, Q

from django_backwave.base.timestamps import to_utc
from django_backwave.core.bounds import KEPT_ATTEMPTS
from django_backwave.core.states import JobState
from django_backwave.core.work import AttemptKey
from django_backwave.models import Action, Attempt, Consumer, Job, Pause, Tag, Worker
from django_backwave.store.common.tags import any_tag_subquery
from django_backwave.store.database import clock, compiled
from django_backwave.store.database.compiled import Statement, compile_instance_select
from django_backwave.store.database.privileges import is_read_denied
from django_backwave.store.reads.failures import error_class_expression

#: The most live workers that are read. Queues that only further workers serve count as unserved.
MAX_WORKERS = 5_000

#: A worker counts as dead if it has not updated its row for this long, which is three update intervals.
MAX_SILENCE_SECONDS = 30.0

#: A handler may begin while a heartbeat is under way, and so up to this long before the times that it writes.
HEARTBEAT_MARGIN_SECONDS = 10.0


class JobRecord(NamedTuple):
    """A job with its attempts, oldest first, and its tags.

    ``worker_seen_at`` is only read for a running job whose start has to be estimated.
    """

    job: Job
    attempts: list[Attempt]
    tags: list[Tag]
    worker_seen_at: datetime | None = None


def find_record(job_id: UUID, *, using: str) -> JobRecord | None:
    """Return a job's record, or None if there is no such job."""
    return find_records([job_id], using=using).get(job_id)


def find_records(job_ids: Iterable[UUID], *, using: str) -> dict[UUID, JobRecord]:
    """Return the record of each job that exists, by id."""
    batches = (
        build_records(_select_jobs(batch, using=using), using=using) for batch in batched(job_ids, 500)
    )
    return {pk: record for batch in batches for pk, record in batch.items()}


def build_records(jobs: Sequence[Job], *, using: str) -> dict[UUID, JobRecord]:
    """Load the attempts and tags of these jobs, and return their records by id.

    The jobs must be annotated with ``a_tag=any_tag_subquery()``, which shows whether a job has tags to load.
    """
    found = {job.pk: JobRecord(job, [], []) for job in jobs}
    for attempt in _select_attempts([job.pk for job in jobs if job.attempt], using=using):
        found[attempt.job_id].attempts.append(attempt)
    for tag in _select_tags([job.pk for job in jobs if vars(job)["a_tag"] is not None], using=using):
        found[tag.job_id].tags.append(tag)
    if without_start := [job for job in jobs if job.state == JobState.RUNNING and job.started_at is None]:
        for pk, seen_at in _read_workers_seen_at(without_start, using=using).items():
            found[pk] = found[pk]._replace(worker_seen_at=seen_at)
    return found


def _read_workers_seen_at(jobs: Sequence[Job], *, using: str) -> dict[UUID, datetime]:
    """Return when each running job's worker last wrote its row. Makes no query for jobs that were just due.

    Their due time is as good an estimate of the start as the worker's row would give.
    """
    recently = clock.add_seconds(clock.read_host_clock(using), -HEARTBEAT_MARGIN_SECONDS)
    delayed = [job for job in jobs if to_utc(job.due_at) < recently]
    if not delayed or is_read_denied(Worker, using=using):  # a web process may have fewer privileges
        return {}
    workers = Worker.objects.using(using).filter(pk__in={job.worker for job in delayed})
    seen_at = {worker.name: worker.seen_at for worker in workers.only("seen_at").readable()}
    return {job.pk: seen_at[job.worker] for job in delayed if job.worker in seen_at}


@compiled.cached_statement
def _select_jobs(job_ids: Collection[UUID], *, using: str) -> Statement:
    return compile_instance_select(
        Job.objects.using(using).filter(pk__in=job_ids).annotate(a_tag=any_tag_subquery())
    )


@compiled.cached_statement
def _select_attempts(job_ids: Collection[UUID], *, using: str) -> Statement:
    return compile_instance_select(
        Attempt.objects.using(using).filter(job_id__in=job_ids).order_by("number").readable()
    )


@compiled.cached_statement
def _select_tags(job_ids: Collection[UUID], *, using: str) -> Statement:
    return compile_instance_select(Tag.objects.using(using).filter(job_id__in=job_ids).readable())


def attempt_history(job_id: UUID, *, secrets: bool, most: int = KEPT_ATTEMPTS, using: str) -> list[Attempt]:
    """Return a job's attempts, newest first, each with its error class in ``attempt.error_path``.

    Messages and tracebacks may hold private data, and are loaded only if ``secrets`` is true.
    """
    attempts = Attempt.objects.using(using).filter(job_id=job_id).order_by("-number")
    if not secrets:
        attempts = attempts.defer("message", "traceback")
    return list(attempts.annotate(error_path=error_class_expression())[:most])


def attempts_before(job_id: UUID, number: int, *, using: str) -> list[Attempt]:
    """Return the attempts of a job before this one, oldest first."""
    attempts = Attempt.objects.using(using).filter(job_id=job_id, number__lt=number)
    return list(attempts.order_by("number").readable())


class JobEnding(NamedTuple):
    """The columns of a job that show how its latest attempt has ended."""

    state: int
    failures: int
    cause: str


def find_endings_without_history(keys: Collection[AttemptKey], *, using: str) -> dict[AttemptKey, JobEnding]:
    """Return the endings of those attempts that are their job's latest, have ended, and have no row.

    A settle leaves such an attempt behind if the database refuses its row.
    """
    if not keys:
        return {}
    has_row = Exists(Attempt.objects.filter(job_id=OuterRef("pk"), number=OuterRef("attempt")))
    jobs = Job.objects.using(using).filter(pk__in=[key.job_id for key in keys]).annotate(has_row=has_row)
    rows = jobs.values_list("pk", "attempt", "has_row", "state", "failures", "cause")
    return {
        key: JobEnding(state, failures, cause)
        for pk, attempt, is_recorded, state, failures, cause in rows
        if (key := AttemptKey(pk, attempt)) in keys and not is_recorded and state != JobState.RUNNING
    }


def is_attempt_recorded(key: AttemptKey, *, worker: str, using: str) -> bool:
    """Whether a worker's attempt has a row, or has ended without one, or its row may have been trimmed."""
    there = Q(number=key.attempt, worker=worker) | Q(number__gte=key.attempt + KEPT_ATTEMPTS)
    has_row = Attempt.objects.using(using).filter(there, job_id=key.job_id).exists()
    return has_row or bool(find_endings_without_history([key], using=using))


def tags_of(job_id: UUID, *, using: str) -> list[Tag]:
    """Return the tags of a job."""
    return list(Tag.objects.using(using).filter(job_id=job_id))


def actions_on(job_id: UUID, *, limit: int = 100, using: str) -> list[Action]:
    """Return what operators did to a job, newest first."""
    # Don't order by the primary key alone, or the planner may scan the whole table in that order.
    return list(Action.objects.using(using).filter(job_id=job_id).order_by("-at", "-pk")[:limit])


def pauses_of(queue: str, *, using: str) -> list[Pause]:
    """Return the pauses that may affect a queue's jobs: the queue's own, and those of all job names."""
    either = Q(kind=Pause.Kind.QUEUE, target=queue) | Q(kind=Pause.Kind.NAME)
    return list(Pause.objects.using(using).filter(either).order_by("-kind"))


def actions_on_pauses(*, limit: int = 20, using: str) -> list[Action]:
    """Return what operators did to queues and job names, newest first."""
    actions = Action.objects.using(using).filter(job_id=None, schedule=None, verb__in=("pause", "resume"))
    return list(actions.order_by("-at", "-pk")[:limit])


def actions_on_schedule(schedule_id: str, *, limit: int = 20, using: str) -> list[Action]:
    """Return what was done to a schedule, newest first."""
    actions = Action.objects.using(using).filter(job_id=None, schedule=schedule_id)
    return list(actions.order_by("-at", "-pk")[:limit])


def live_workers(*, using: str, now: datetime | None = None) -> list[Worker]:
    """Return the workers that have reported recently, at most ``MAX_WORKERS``."""
    since = clock.add_seconds(clock.read(using, now), -MAX_SILENCE_SECONDS)
    alive = Worker.objects.using(using).filter(seen_at__gt=since)
    return list(alive.order_by("-seen_at").readable()[:MAX_WORKERS])


def live_workers_before_version_2(*, using: str) -> list[Worker]:
    """Return the workers of versions 0.x and 1.x that have reported recently."""
    since = clock.add_seconds(clock.read(using), -MAX_SILENCE_SECONDS)
    is_older = Q(version__startswith="0.") | Q(version__startswith="1.")
    older = Worker.objects.using(using).filter(is_older, seen_at__gt=since)
    return list(older.only("seen_at", "version").order_by("name").readable())


def live_consumers(at: datetime, *, using: str) -> list[Consumer]:
    """Return the consumers that have reported recently."""
    alive = Consumer.objects.using(using).filter(seen_at__gt=clock.add_seconds(at, -MAX_SILENCE_SECONDS))
    return list(alive.order_by("name").readable()[:MAX_WORKERS])


def workers_named(names: Iterable[str], *, using: str) -> dict[str, Worker]:
    """Return the row of each named worker that has one, by name."""
    rows = Worker.objects.using(using).filter(pk__in=set(names)).defer("names")
    return {worker.name: worker for worker in rows}


def ready_queue_priorities(*, queue: str | None = None, limit: int, using: str) -> list[tuple[str, int]]:
    """Return up to ``limit`` pairs of queue and priority that have ready jobs, in one queue or in all.

    The query jumps through the index of ready jobs from pair to pair, so the number of jobs doesn't matter.
    """
    connection = connections[using]
    # SQLite's text may be invalid UTF-8. Read it as bytes, or one bad name would fail the whole statement.
    column = "CAST(queue AS BLOB)" if connection.vendor == "sqlite" else "queue"
    sql = _queue_priorities_sql(connection.ops.quote_name(Job._meta.db_table), column, one=queue is not None)
    with connection.cursor() as cursor:
        cursor.execute(sql, {"queue": queue, "limit": limit})
        return list(_valid_queue_priorities(cursor.fetchall()))


def _valid_queue_priorities(rows: Iterable[tuple[Any, Any]]) -> Iterator[tuple[str, int]]:
    """Yield the pairs of queue and priority, leaving out invalid values that were written by hand."""
    for name, priority in rows:
        with suppress(UnicodeDecodeError):
            queue = name.decode() if isinstance(name, bytes) else name
            if isinstance(priority, int):
                yield queue, priority


@cache
def _queue_priorities_sql(table: str, column: str, *, one: bool) -> str:
    ready = f"FROM {table} j WHERE j.state = {JobState.READY.value}"
    # For a single queue, order by priority. ORDER BY queue would be optimized away, and PostgreSQL might then
    # scan the table instead of the index.
    queues = (
        f"SELECT (SELECT j.queue {ready} AND j.queue = %(queue)s ORDER BY j.priority LIMIT 1) AS queue, "
        "1 AS n"
        if one
        else f"""
            SELECT (SELECT j.queue {ready} ORDER BY j.queue LIMIT 1) AS queue, 1 AS n
             UNION ALL
            SELECT (SELECT j.queue {ready} AND j.queue > held.queue ORDER BY j.queue LIMIT 1), held.n + 1
              FROM held WHERE held.queue IS NOT NULL AND held.n < %(limit)s"""
    )
    # Use scalar subqueries, because all supported databases allow them in a recursive query.
    return f"""
        WITH RECURSIVE held AS ({queues}), track AS (
            SELECT held.queue,
                   (SELECT j.priority {ready} AND j.queue = held.queue ORDER BY j.priority LIMIT 1)
                       AS priority
              FROM held WHERE held.queue IS NOT NULL
             UNION ALL
            SELECT track.queue,
                   (SELECT j.priority {ready} AND j.queue = track.queue AND j.priority > track.priority
                     ORDER BY j.priority LIMIT 1)
              FROM track WHERE track.priority IS NOT NULL
        )
        SELECT {column}, priority FROM track WHERE priority IS NOT NULL LIMIT %(limit)s
    """
