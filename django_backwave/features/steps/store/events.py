"""Events, and the waking of jobs that wait for one (G19).

A sender only inserts a row, so its transaction holds up no worker. An event stays ``fresh`` until somebody
has seen it while holding the row of its job, and that job was not running. Then the job was woken, or its
next attempt will find the event. The sender tries this after its commit, and a worker when it settles a job
that waits. Both only save time: the sweep alone is enough.
"""

from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any
from uuid import UUID

from django.db import DatabaseError, InterfaceError, transaction
from django.db.models import Exists, Expression, OuterRef, QuerySet

from django_backwave.core.states import READY, RUNNING
from django_backwave.core.steps import Kind
from django_backwave.features.steps.store import marks as steps
from django_backwave.models import Event, Job
from django_backwave.models.fields import EncodedJSON, as_text
from django_backwave.models.readable import Readable
from django_backwave.store.database import clock, notify
from django_backwave.store.database.locking import writing
from django_backwave.store.database.transactions import dropping_lost
from django_backwave.store.latches import queries
from django_backwave.store.latches.sweep import Pager


def of(job_id: UUID, using: str) -> Readable[Event]:
    """Return the events that a job has not received, the oldest first."""
    return Event.objects.using(using).filter(job_id=job_id).order_by("pk")


def send(job_id: UUID, name: str, value: str, *, using: str, now: datetime | None = None) -> None:
    """Insert an event in the caller's transaction. ``value`` is JSON text."""
    at = clock.instant(using, now)
    Event.objects.using(using).bulk_create(
        [Event(job_id=job_id, name=name, value=EncodedJSON(value), sent_at=at, fresh=True)]
    )
    with suppress(transaction.TransactionManagementError):  # without autocommit, Django has no callbacks
        transaction.on_commit(partial(_try_to_wake, job_id, using, now), using=using)


def _try_to_wake(job_id: UUID, using: str, now: datetime | None) -> None:
    with suppress(DatabaseError, InterfaceError), dropping_lost(using):  # the event is committed
        wake([job_id], using=using, now=now)


def is_late(job_id: UUID, name: str, rivals: Callable[[set[str]], set[str]], *, using: str) -> bool:
    """Whether an unfinished job is past its wait for an event, or has its answer already.

    If it is in that wait, that can't time out until the open transaction ends. ``rivals`` returns those of
    some events that may answer the same wait.
    """
    steps.lock_senders(job_id, using=using)
    steps.lock_waits(job_id, using=using)
    # The events first: one that is received meanwhile is then seen in its step.
    sent = set(of(job_id, using).values_list("name", flat=True))
    found = [steps.record_of(each) for each in steps.of([job_id], using).defer("result").readable()]
    receives = [each for each in found if each.kind == Kind.RECEIVE]
    if waits := [each for each in receives if each.may_await(name)]:
        return all(each.done or any(map(each.may_await, sent)) for each in waits)
    early = sent.difference(*(each.events for each in receives))
    return bool(rivals(early)) or any(each.error or each.detail.get("after_error") for each in found)


def oldest(job_id: UUID, names: Collection[str], *, using: str) -> tuple[int, str, str] | None:
    """Return the id, name and JSON text of the event that a job receives next by one of these names."""
    return of(job_id, using).filter(name__in=names).values_list("pk", "name", as_text("value")).first()


def remove(event_id: int, *, using: str) -> None:
    """Delete an event, in the transaction that writes the mark of the step that receives it."""
    Event.objects.using(using).filter(pk=event_id).delete()


def awaited(job_ids: Collection[UUID], *, using: str) -> set[tuple[UUID, str]]:
    """Return each of these jobs that waits for an event, with the event's name."""
    return {
        (each.job_id, name)
        for each in steps.waits_of(job_ids, using)
        for name in steps.record_of(each).events
    }


def wake(job_ids: Collection[UUID], *, using: str, now: datetime | None = None) -> bool:
    """Make jobs due that wait for one of their fresh events, and return whether there were any."""
    if not job_ids:
        return False
    with writing(using):
        idle = [pk for pk, state in queries.lock_free(job_ids, using).items() if state != RUNNING]
        events = Event.objects.using(using).only("job_id", "name").readable()
        fresh = {each.pk: (each.job_id, each.name) for each in events.filter(job_id__in=idle, fresh=True)}
        if not fresh:
            return False
        Event.objects.using(using).filter(pk__in=fresh).update(fresh=None)
        waits = [(each.job_id, steps.record_of(each)) for each in steps.waits_of(idle, using)]
        names = defaultdict[UUID, set[str]](set)
        for job_id, name in fresh.values():
            names[job_id].add(name)
        woken = {job_id for job_id, wait in waits if any(map(wait.may_await, names[job_id]))}
        at = clock.instant(using, now)
        if count := queries.jobs(woken, using).filter(state=READY, due_at__gt=at).update(due_at=at):
            notify.wake({notify.ANYWHERE}, using=using)
        return bool(count)


def unswept(at: Expression, using: str) -> list[QuerySet[Any]]:
    """Return the query for the events at which a ``Sweeper`` looks."""
    return [_fresh(using).order_by("pk")]


def _fresh(using: str) -> Readable[Event]:
    return Event.objects.using(using).filter(fresh__in=[True])  # a bare boolean finds no index


class Sweeper:
    """One worker's sweeps. It remembers how far they have come among the fresh events."""

    def __init__(self) -> None:
        self._fresh = Pager(queries.BATCH)

    def sweep(self, *, using: str, now: datetime | None = None) -> tuple[bool, bool]:
        """Wake the jobs of a slice of fresh events. Return whether any woke, and whether there are more."""
        found = self._fresh.next(_fresh(using).only("job_id").readable(), "job_id")
        states = queries.states(set(found.values()), using)
        for event_id, job_id in found.items():
            if job_id not in states:  # the job was pruned before the sender's commit
                remove(event_id, using=using)
        idle = [pk for pk, state in states.items() if state != RUNNING]
        return wake(idle, using=using, now=now), self._fresh.last_id is not None


def without_job(using: str) -> Readable[Event]:
    """Return the events whose jobs a release without events has pruned."""
    return Event.objects.using(using).filter(~Exists(Job.objects.filter(pk=OuterRef("job_id"))))


def prune(*, using: str) -> int:
    """Delete the events without a job, and return how many."""
    ids = list(without_job(using).values_list("pk", flat=True))
    for event_id in ids:  # one by one, or MySQL may walk the table and wait for a sender
        remove(event_id, using=using)
    return len(ids)
