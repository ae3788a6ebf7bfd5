"""Lets an operator run a finished job again as the next generation of its key, and records that.

The job's row is copied without loading the handler, so this also works where the job's code is not installed.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from datetime import datetime
from graphlib import TopologicalSorter
from typing import Any
from uuid import UUID

from django_backwave.base.ids import new_ids
from django_backwave.base.timestamps import to_utc
from django_backwave.core.actions import RunAgain, RunAgainResult
from django_backwave.core.keys import Intent, OnConflict, Window
from django_backwave.core.states import UNFINISHED
from django_backwave.core.work import STORED, NewJob
from django_backwave.models import Job, Key, Tag
from django_backwave.store import sequences
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.enqueue.unique import existing_jobs, keys
from django_backwave.store.operate import inherited_values, locks
from django_backwave.store.operate.actions import record

type Place = tuple[str, str]


_COPIED = [name for name in STORED if name not in ("id", "generation", "state")]


def _itself(name: str) -> frozenset[str]:
    return frozenset({name})


def run_again(
    job_ids: Iterable[UUID],
    *,
    names: Callable[[str], frozenset[str]] = _itself,
    actor: str = "",
    using: str,
    now: datetime | None = None,
) -> dict[UUID, RunAgain]:
    """Enqueue copies of jobs, and return the result for each job that exists.

    If all generations of a job's key have ended, a copy of the job becomes the next one. Of several jobs with
    one key, only the newest is copied. If a parent is copied too, its child's copy waits for that copy.
    ``names`` returns a job name's aliases. Joins the caller's transaction, and records an Action for both
    jobs if ``actor`` is given.
    """
    ids = list(job_ids)
    sequence_names = sequences.names_of(ids, using=using).values()
    with locks.holding(existing_jobs.ids_of(ids, using=using), sequence_names=sequence_names, using=using):
        busy = existing_jobs.hold(ids, using=using, now=now)
        olds = _jobs(ids, using)
        rows = _rows(olds, using)
        results = {old.pk: _result(old, rows.get(_place(old)), busy, names) for old in olds}
        allowed = [old for old in olds if results[old.pk] is RunAgainResult.ENQUEUED]
        begun: dict[UUID, RunAgain] = {}
        for news in _batches(_copies(allowed, rows, clock.read(using, now), using)):
            landed = keys.enqueue(list(news.values()), copies=True, using=using, now=now)
            for pk, end in zip(news, landed, strict=True):
                begun[pk] = RunAgain(RunAgainResult.ENQUEUED, end.job_id, end.generation)
        failpoint("run again: jobs written")
        _record(allowed, begun, actor=actor, at=clock.instant(using, now), using=using)
        refused = [old for old in olds if old.pk not in begun]
        return begun | _refusals(refused, results, rows, using)


def _result(
    old: Job, row: Key | None, busy: Collection[UUID], names: Callable[[str], frozenset[str]]
) -> RunAgainResult:
    if old.key is None:
        return RunAgainResult.NO_KEY
    if row is not None and row.name != old.name and row.name not in names(old.name):
        return RunAgainResult.KEY_TAKEN
    return RunAgainResult.KEY_BUSY if old.pk in busy else RunAgainResult.ENQUEUED


def _refusals(
    refused: list[Job], results: dict[UUID, RunAgainResult], rows: dict[Place, Key], using: str
) -> dict[UUID, RunAgain]:
    """Return the result for each refused job, with the generation that prevents its copy, if any."""
    unfinished = _unfinished(refused, using)
    refusals = {}
    for old in refused:
        row = rows.get(_place(old))
        newest = (None, None) if row is None else (row.job_id, row.generation)
        refusals[old.pk] = RunAgain(results[old.pk], *unfinished.get(_place(old), newest))
    return refusals


# Reads. The keys are locked, so no new generation can start meanwhile.


def _jobs(ids: list[UUID], using: str) -> list[Any]:
    """Return the jobs in the order in which they are to be run again, with their JSON as it is stored."""
    jobs = Job.objects.using(using).filter(pk__in=ids).order_by("pk")
    jobs = jobs.defer("payload", "output", "headers", "progress", "cause")
    return list(jobs.annotate(**{f"stored_{name}": Job.as_stored(name) for name in _COPIED}).readable())


def _place(job: Job) -> Place:
    return job.queue, job.key or ""


def _rows(jobs: Iterable[Job], using: str) -> dict[Place, Key]:
    """Return the rows of the jobs' keys."""
    ids = {Key.id_of(*_place(job)) for job in jobs if job.key is not None}
    return {(row.queue, row.key): row for row in Key.objects.using(using).filter(pk__in=ids)}


def _unfinished(jobs: Iterable[Job], using: str) -> dict[Place, tuple[UUID, int]]:
    """Return the job id and number of each key's newest unfinished generation. Extra keys may appear."""
    places = {_place(job) for job in jobs if job.key is not None}
    found = Job.objects.using(using).filter(key__in={key for _, key in places}, state__in=UNFINISHED)
    found = found.filter(queue__in={queue for queue, _ in places}).order_by("generation")
    rows = found.values_list("queue", "key", "pk", "generation")
    return {(queue, key or ""): (pk, generation or 0) for queue, key, pk, generation in rows}


# Writes.


def _copies(olds: list[Any], rows: dict[Place, Key], at: datetime, using: str) -> dict[UUID, NewJob]:
    """Return the jobs that do the same work again, by the originals' ids. No ``expires`` is copied."""
    copy_ids = dict(zip((old.pk for old in olds), new_ids(len(olds)), strict=True))
    kept = inherited_values.for_copies(list(copy_ids), at, copy_ids=copy_ids, using=using)
    tags: dict[UUID, list[tuple[str, str]]] = {old.pk: [] for old in olds}
    for tag in Tag.objects.using(using).filter(job_id__in=tags).order_by("pk").readable():
        tags[tag.job_id].append((tag.key, tag.value))
    return {
        old.pk: NewJob(
            id=copy_ids[old.pk],
            backoff=old.backoff,
            tags=tuple(tags[old.pk]),
            intent=_intent(old, rows.get(_place(old))),
            **kept[old.pk],
            **{name: getattr(old, f"stored_{name}") for name in _COPIED},
        )
        for old in olds
    }


def _batches(copies: dict[UUID, NewJob]) -> list[dict[UUID, NewJob]]:
    """Group the copies by their parents, which the jobs of one enqueue must share. Parents come first."""
    originals = {new.id: pk for pk, new in copies.items()}
    parents = {
        pk: [originals[each.id] for each in new.after if each.id in originals] for pk, new in copies.items()
    }
    batches = defaultdict[Any, dict[UUID, NewJob]](dict)
    for pk in TopologicalSorter(parents).static_order():
        new = copies[pk]
        batches[new.after, new.if_failed, new.ended_parents][pk] = new
    return list(batches.values())


def _intent(old: Job, row: Key | None) -> Intent:
    """Return the key options for a copy: a new generation, with the same window as the last one."""
    names = {old.name} if row is None else {old.name, row.name}
    return Intent(old.key or "", OnConflict.NEW_GENERATION, _window(row), frozenset(names))


def _window(row: Key | None) -> Window | float:
    """Reconstruct a key's window from its row, which stores only when the window ends."""
    if row is None or row.forget_at is None:
        return Window.FOREVER
    seconds = (to_utc(row.forget_at) - to_utc(row.enqueued_at)).total_seconds()
    return seconds if seconds > 0 else Window.UNFINISHED


def _record(olds: list[Job], begun: dict[UUID, RunAgain], *, actor: str, at: Any, using: str) -> None:
    """Write an Action for each job that was run again, and one for its copy."""
    texts: dict[UUID, str] = {}
    for old in olds:
        _, job_id, generation = begun[old.pk]
        texts[old.pk] = f"generation {generation}, job {job_id}"
        if job_id is not None:
            texts[job_id] = f"of generation {old.generation}, job {old.pk}"
    record("run_again", texts, actor=actor, at=at, using=using)
