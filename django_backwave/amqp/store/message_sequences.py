"""Sequences: messages that are sent in the order of their commits (G16).

Each publish locks the key of the sequence's *flush* job (the job that sends it) until its commit, and inserts
the message under that lock. So the messages' ids are in commit order.
"""

from collections.abc import Callable, Collection, Iterable
from contextlib import nullcontext
from enum import Enum, auto
from typing import Any

from django.db import connections

from django_backwave.core.bounds import ACTOR_LENGTH
from django_backwave.core.bridge import MESSAGES
from django_backwave.core.keys import Admission, OnConflict
from django_backwave.core.work import NewJob
from django_backwave.models import Action, Outgoing
from django_backwave.models.readable import is_unreadable_error
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.database.locking import has_row_locks, lock_rows, skip_locked, write_transaction
from django_backwave.store.enqueue.enqueue import refuse_foreign_transaction
from django_backwave.store.enqueue.unique import key_locks, keys


class SendOutcome(Enum):
    """The result of trying to send the first message of a sequence."""

    GONE = auto()  # it was sent, here or by another flush
    LOCKED = auto()
    REFUSED = auto()


def append(sequence: str, message: dict[str, Any], flush: NewJob, *, using: str) -> None:
    """Add a message to a sequence in the caller's transaction, and make sure that a job will send it."""
    refuse_foreign_transaction(using)
    with write_transaction(using):
        [enqueued] = keys.enqueue([flush], using=using)
        if enqueued.admission is Admission.RETURN and first_message(sequence, using=using) is None:
            # A job exists, but the sequence is empty. The job may be delayed for a retry of a message that
            # was deleted since, so make it due now.
            make_flush_jobs_due([flush], using=using)
        Outgoing.objects.using(using).create(sequence=sequence, message=message, created_at=clock.read(using))
        failpoint("outgoing: row written")


def enqueue_flush_jobs(flushes: Iterable[NewJob], *, using: str) -> None:
    """Enqueue the jobs that send sequences, except where a sequence already has one waiting to start."""
    for flush in flushes:
        keys.enqueue([flush], skip_refused=True, using=using)


def enqueue_flush_jobs_skip_locked(flushes: Collection[NewJob], *, using: str) -> None:
    """Enqueue the jobs that send sequences, but skip any job whose key another transaction has locked.

    That transaction is enqueueing the same job anyway.
    """
    for flush in flushes:
        try:
            with write_transaction(using):
                if not key_locks.find_locked_by_others([flush], using=using):
                    enqueue_flush_jobs([flush], using=using)
        except Exception as error:
            if not is_unreadable_error(error):  # one unreadable key must not stop the other sequences
                raise


def make_flush_jobs_due(flushes: Iterable[NewJob], *, using: str) -> None:
    """Enqueue the jobs that send sequences. If such a job already exists, make it due now."""
    for flush in flushes:
        intent = flush.intent and flush.intent._replace(on_conflict=OnConflict.REPLACE)
        enqueue_flush_jobs([flush._replace(intent=intent)], using=using)


def first_message(sequence: str, *, using: str) -> Outgoing | None:
    """Return the next message of a sequence."""
    # Use >= instead of =, so that PostgreSQL uses the index on the sequence. With =, it may scan the primary
    # key through the rows of all other sequences.
    rows = Outgoing.objects.using(using).filter(sequence__gte=sequence).order_by("sequence", "pk")
    # On SQLite, filter exactly as well: the range may find another sequence's row, which may be corrupted.
    if connections[using].vendor == "sqlite":
        rows = rows.filter(sequence=sequence)
    row = rows.first()
    return row if row is not None and row.sequence == sequence else None


def send(row: Outgoing, publish: Callable[[], str | None], *, using: str) -> SendOutcome:
    """Send a sequence's message by calling ``publish``, which returns an error text or None.

    On success the message's row is deleted. Otherwise the error is stored in it. The row is locked meanwhile,
    so that two jobs don't send the same message, except on SQLite, where a lock would block all writers.
    """
    rows = Outgoing.objects.using(using).filter(pk=row.pk)
    with write_transaction(using) if has_row_locks(using) else nullcontext():
        if not skip_locked(rows, using=using).values_list("pk"):
            return SendOutcome.LOCKED if rows.exists() else SendOutcome.GONE
        if refusal := publish():
            rows.update(refusal=refusal)
            return SendOutcome.REFUSED
        rows._raw_delete(using)
    return SendOutcome.GONE


def discard(row_ids: Collection[int], flush_of: Callable[[str], NewJob], *, actor: str, using: str) -> None:
    """Delete messages without sending them, record who did it, and let their sequences continue now."""
    rows = Outgoing.objects.using(using).filter(pk__in=row_ids)
    with write_transaction(using):
        make_flush_jobs_due(map(flush_of, sorted(set(rows.values_list("sequence", flat=True)))), using=using)
        # Lock the rows first. Otherwise a message that is being sent right now would be logged as deleted.
        found = list(lock_rows(rows.order_by("pk"), using=using).values_list("pk", "sequence"))
        rows._raw_delete(using)
        done = {"at": clock.read(using), "actor": actor[:ACTOR_LENGTH], "verb": "delete_message"}
        Action.objects.using(using).bulk_create(
            Action(queue=MESSAGES, result="removed", detail=f"{sequence} #{row_id}", **done)
            for row_id, sequence in found
        )
