"""Jobs with keys for tests, and what an enqueue of one comes to."""

from __future__ import annotations

from datetime import datetime
from typing import Any
from uuid import UUID

from django_backwave.core.keys import Admission, Intent, OnConflict, Window
from django_backwave.core.outcome import Outcome
from django_backwave.core.states import JobState
from django_backwave.core.work import NewJob
from django_backwave.models import Job, Key
from django_backwave.store.enqueue.unique import keys, result
from django_backwave.store.enqueue.unique.result import EnqueueResult
from django_backwave.store.maintenance.retention import prune
from django_backwave.store.operate.actions import cancel
from tests.support.factories import (
    LEASE,
    NOW,
    SUCCEEDED,
    WORKER,
    claim,
    make_report,
    new_job,
    now_plus,
    settle_reports,
)

NAME = "shop.send_receipt"
UNFINISHED = [JobState.READY, JobState.WAITING, JobState.RUNNING]


def keyed_job(
    key: str = "k",
    on_conflict: str = "return",
    window: str | float = "forever",
    names: tuple[str, ...] = (NAME,),
    **changes: Any,
) -> NewJob:
    """Return a job with a key, to be enqueued."""
    until = Window(window) if isinstance(window, str) else window
    intent = Intent(key, OnConflict(on_conflict), until, frozenset(names))
    return new_job(name=names[0], intent=intent, **changes)


def enqueue(
    *jobs: NewJob, now: datetime | None = NOW, using: str = "default", **options: Any
) -> list[tuple[Admission, int]]:
    """Enqueue jobs in one batch, or one that the options tell; say what each came to, and its generation."""
    landed = keys.enqueue(jobs or [keyed_job(**options)], using=using, now=now)
    return [(end.admission, end.generation) for end in landed]


def enqueue_one(*, now: datetime | None = NOW, using: str = "default", **options: Any) -> EnqueueResult:
    """Enqueue one job, and return all of what that came to."""
    [landed] = keys.enqueue([keyed_job(**options)], using=using, now=now)
    return landed


def enqueue_expecting_conflict(**options: Any) -> EnqueueResult:
    """Enqueue a job that its key does not admit, and return what is in the way."""
    try:
        told = enqueue(**options)
    except result.Refused as error:
        return error.landed
    raise AssertionError(f"it was admitted: {told}")


def claim_next(queue: str = "default", *, now: datetime | None = NOW, using: str = "default") -> Any:
    """Claim the next job of a queue; None if there is none."""
    taken = claim(queue, 1, worker=WORKER, lease=LEASE, using=using, now=now)
    return taken[0] if taken else None


def claim_and_settle(outcome: Outcome = SUCCEEDED, *, now: datetime = NOW, **changes: Any) -> Any:
    """Claim the next job, report its end, and return it."""
    taken = claim_next(now=now)
    settle_reports(make_report(taken, outcome, **changes), now=now)
    return taken


def generations(key: str = "k") -> list[tuple[int, JobState]]:
    """Return the jobs that are there of a key, oldest generation first: number and state."""
    rows = Job.objects.filter(key=key).order_by("generation").values_list("generation", "state")
    return [(number, JobState(state)) for number, state in rows]


def key_row(key: str = "k") -> Key:
    """Return the row of a key in the queue "default"."""
    return Key.objects.get(pk=Key.id_of("default", key))


# What a transaction that may crash finds: see `multi_write_transactions.py`.


def prepare_replacement() -> NewJob:
    """Return a job that replaces one that waits."""
    enqueue_one(now=now_plus(-9), tags=(("shop", "north"),))
    return keyed_job(on_conflict="replace", priority=5, tags=(("shop", "south"),))


def prepare_second_generation() -> NewJob:
    """Return a job that is the second generation of its key."""
    cancel([enqueue_one(window="unfinished", now=now_plus(-9)).job_id], using="default", now=now_plus(-9))
    return keyed_job(window="unfinished", tags=(("shop", "north"),))


def prepare_requeue() -> list[UUID]:
    """Return the id of a job that was cancelled, alone in a list."""
    return list(cancel([enqueue_one().job_id], using="default", now=NOW))


def prepare_expired_key() -> None:
    """Leave a key of which no job is left, and whose window is over."""
    prepare_second_generation()
    prune(keep_done=1.0, keep_dead=1.0, using="default", now=NOW)
