"""Writes deliveries whose order matters to an outbox, in the caller's transaction (G18).

A delivery's ``enqueued_at`` is read while the key of its job is locked. So for one key these instants rise in
the order of the commits, whatever the callers' clocks say.
"""

from collections.abc import Sequence
from datetime import datetime

from django_backwave.core.work import NewJob
from django_backwave.store import keys
from django_backwave.store.database import clock
from django_backwave.store.database.locking import writing
from django_backwave.store.enqueue import refuse_foreign_transaction, wake, write


def insert(carriers: Sequence[NewJob], jobs: Sequence[NewJob], *, using: str) -> datetime:
    """Insert the deliveries of jobs that have keys or parents, and return when that was."""
    refuse_foreign_transaction(using)
    with writing(using):
        if jobs[0].intent:
            keys.take_turn(jobs, clock.read(using), using=using)
        at = clock.read(using)
        wake(write(carriers, at, using=using), using=using)
    return at
