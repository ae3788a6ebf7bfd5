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
from django_backwave.core.work import STORED_FIELDS, NewJob
from django_backwave.models import Job, Key, Tag
from django_backwave.store import sequences
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.enqueue.unique import existing_jobs, keys
from django_backwave.store.operate import inherited_values, locks
from django_backwave.store.operate.actions import record_actions

type QueueAndKey = tuple[str, str]


_COPIED_FIELDS = [name for name in STORED_FIELDS if name not in ("id", "generation", "state")]


def _without_aliases(name: str) -> frozenset[str]:
    return frozenset({name})


def run_again(
    job_ids: Iterable[UUID],
    *,
    names: Callable[[str], frozenset[str]] = _without_aliases,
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
    sequence_names = sequences.read_sequence_names(ids, using=using).values()
    with locks.lock_without_deadlock(
        existing_jobs.read_key_ids(ids, using=using), sequence_names=sequence_names, using=using
    ):
        busy = existing_jobs.lock_keys_for_requeue(ids, using=using, now=now)
        originals = _read_originals(ids, using)
        rows = _read_key_rows(originals, using)
        results = _decide_results(originals, rows, busy, names, using)
        allowed = [original for original in originals if results[original.pk] is RunAgainResult.ENQUEUED]
        new_runs: dict[UUID, RunAgain] = {}
        for copies in _group_by_parents(_build_copies(allowed, rows, clock.read(using, now), using)):
            enqueued = keys.enqueue(list(copies.values()), copies=True, using=using, now=now)
            for pk, result in zip(copies, enqueued, strict=True):
                new_runs[pk] = RunAgain(RunAgainResult.ENQUEUED, result.job_id, result.generation)
        failpoint("run again: jobs written")
        _record_runs(allowed, new_runs, actor=actor, at=clock.current_time(using, now), using=using)
        refused = [original for original in originals if original.pk not in new_runs]
        return new_runs | _refusal_results(refused, results, rows, using)


def predict_refusals(
    job_ids: Collection[UUID], *, names: Callable[[str], frozenset[str]], using: str
) -> dict[UUID, RunAgainResult]:
    """Return the result of each job that ``run_again`` would not copy now, without taking a lock."""
    busy, older = existing_jobs.find_blocked_by_key(job_ids, using=using)
    originals = list(Job.objects.using(using).filter(pk__in=job_ids).only("name", "queue", "key").readable())
    results = _decide_results(originals, _read_key_rows(originals, using), busy | older, names, using)
    return {pk: result for pk, result in results.items() if result is not RunAgainResult.ENQUEUED}


def _decide_results(
    originals: list[Job],
    rows: dict[QueueAndKey, Key],
    busy: Collection[UUID],
    names: Callable[[str], frozenset[str]],
    using: str,
) -> dict[UUID, RunAgainResult]:
    results = {
        original.pk: _decide_result(original, rows.get(_queue_and_key(original)), busy, names)
        for original in originals
    }
    free = [pk for pk, result in results.items() if result is RunAgainResult.ENQUEUED]
    blocked = inherited_values.find_blocked_by_failed_parent(free, using=using)
    return results | dict.fromkeys(blocked, RunAgainResult.PARENT_GONE)


def _decide_result(
    original: Job, row: Key | None, busy: Collection[UUID], names: Callable[[str], frozenset[str]]
) -> RunAgainResult:
    if original.key is None:
        return RunAgainResult.NO_KEY
    if row is not None and row.name != original.name and row.name not in names(original.name):
        return RunAgainResult.KEY_TAKEN
    return RunAgainResult.KEY_BUSY if original.pk in busy else RunAgainResult.ENQUEUED


def _refusal_results(
    refused: list[Job], results: dict[UUID, RunAgainResult], rows: dict[QueueAndKey, Key], using: str
) -> dict[UUID, RunAgain]:
    """Return the result for each refused job, with the generation that prevents its copy, if any."""
    unfinished = _unfinished_generations(refused, using)
    refusals = {}
    for original in refused:
        row = rows.get(_queue_and_key(original))
        newest = (None, None) if row is None else (row.job_id, row.generation)
        refusals[original.pk] = RunAgain(
            results[original.pk], *unfinished.get(_queue_and_key(original), newest)
        )
    return refusals


# Reads. The keys are locked, so no new generation can start meanwhile.


def _read_originals(ids: list[UUID], using: str) -> list[Any]:
    """Return the jobs in the order in which they are to be run again, with their JSON as it is stored."""
    jobs = Job.objects.using(using).filter(pk__in=ids).order_by("pk")
    jobs = jobs.defer("payload", "output", "headers", "progress", "cause")
    return list(
        jobs.annotate(**{f"stored_{name}": Job.as_stored(name) for name in _COPIED_FIELDS}).readable()
    )


def _queue_and_key(job: Job) -> QueueAndKey:
    return job.queue, job.key or ""


def _read_key_rows(jobs: Iterable[Job], using: str) -> dict[QueueAndKey, Key]:
    """Return the rows of the jobs' keys."""
    ids = {Key.id_of(*_queue_and_key(job)): _queue_and_key(job) for job in jobs if job.key is not None}
    return {ids[row.pk]: row for row in Key.objects.using(using).filter(pk__in=ids)}


def _unfinished_generations(jobs: Iterable[Job], using: str) -> dict[QueueAndKey, tuple[UUID, int]]:
    """Return the job id and generation number of the newest unfinished job of each of these jobs' keys.

    The result may also have other combinations of the same queues and keys.
    """
    queue_keys = {_queue_and_key(job) for job in jobs if job.key is not None}
    found = Job.objects.using(using).filter(key__in={key for _, key in queue_keys}, state__in=UNFINISHED)
    found = found.filter(queue__in={queue for queue, _ in queue_keys}).order_by("generation")
    rows = found.values_list("queue", "key", "pk", "generation")
    return {(queue, key or ""): (pk, generation or 0) for queue, key, pk, generation in rows}


# Writes.


def _build_copies(
    originals: list[Any], rows: dict[QueueAndKey, Key], at: datetime, using: str
) -> dict[UUID, NewJob]:
    """Return the jobs that do the same work again, by the originals' ids. No ``expires`` is copied."""
    copy_ids = dict(zip((original.pk for original in originals), new_ids(len(originals)), strict=True))
    kept = inherited_values.fields_for_copies(list(copy_ids), at, copy_ids=copy_ids, using=using)
    tags: dict[UUID, list[tuple[str, str]]] = {original.pk: [] for original in originals}
    for tag in Tag.objects.using(using).filter(job_id__in=tags).order_by("pk").readable():
        tags[tag.job_id].append((tag.key, tag.value))
    return {
        original.pk: NewJob(
            id=copy_ids[original.pk],
            backoff=original.backoff,
            tags=tuple(tags[original.pk]),
            intent=_intent_for_copy(original, rows.get(_queue_and_key(original))),
            **kept[original.pk],
            **{name: getattr(original, f"stored_{name}") for name in _COPIED_FIELDS},
        )
        for original in originals
    }


def _group_by_parents(copies: dict[UUID, NewJob]) -> list[dict[UUID, NewJob]]:
    """Group the copies into batches with the same parents, as one enqueue requires. Parents come first."""
    originals = {new.id: pk for pk, new in copies.items()}
    parents = {
        pk: [originals[each.id] for each in new.after if each.id in originals] for pk, new in copies.items()
    }
    batches = defaultdict[Any, dict[UUID, NewJob]](dict)
    for pk in TopologicalSorter(parents).static_order():
        new = copies[pk]
        batches[new.after, new.if_failed, new.ended_parents][pk] = new
    return list(batches.values())


def _intent_for_copy(original: Job, row: Key | None) -> Intent:
    """Return the key options for a copy: always a new generation, with the key's previous ``unique_for``."""
    names = {original.name} if row is None else {original.name, row.name}
    return Intent(
        original.key or "", OnConflict.NEW_GENERATION, _unique_for_from_key_row(row), frozenset(names)
    )


def _unique_for_from_key_row(row: Key | None) -> Window | float:
    """Reconstruct a key's ``unique_for`` from its row, which stores only the time at which that ends."""
    if row is None or row.forget_at is None:
        return Window.FOREVER
    seconds = (to_utc(row.forget_at) - to_utc(row.enqueued_at)).total_seconds()
    return seconds if seconds > 0 else Window.UNFINISHED


def _record_runs(
    originals: list[Job], new_runs: dict[UUID, RunAgain], *, actor: str, at: Any, using: str
) -> None:
    """Write an Action for each job that was run again, and one for its copy."""
    texts: dict[UUID, str] = {}
    for original in originals:
        _, job_id, generation = new_runs[original.pk]
        texts[original.pk] = f"generation {generation}, job {job_id}"
        if job_id is not None:
            texts[job_id] = f"of generation {original.generation}, job {original.pk}"
    record_actions("run_again", texts, actor=actor, at=at, using=using)
