"""Sequences: jobs that run one at a time, in the order of their enqueues (G20).

Each job in a sequence has a numbered entry. An enqueue locks the sequence's row until it commits, so entries
become visible in the order of their numbers. An entry is permanently obsolete once its job has succeeded, is
cancelled or is deleted. The *head* is the job of the first entry that is not obsolete. All later jobs are
WAITING, so no claim sees them.

The transaction that ends a head frees the next job, with ``advance_sequences`` or with the SQL of
``postgres/sequences.py``. The sweep reads the jobs' states to catch every other change of a head: an expiry
in a claim, a prune, or a head that ended while the next job's enqueue was still uncommitted.

The application's transaction may have any isolation level: see ``common/sequence_isolation.py``.

- ``heads.py`` reads which job is first.
- ``append.py`` adds entries for an enqueue and a requeue.
- ``advance.py`` frees the next job.
- ``sweep.py`` has the sweep. Only workers need it, so this module doesn't import it.
- ``rows.py`` locks and deletes rows for the others.

Lock order: sequences, keys, jobs, entries. ``advance_sequences`` and the sweep skip locked rows.
"""

from django_backwave.store.sequences.advance import (
    advance_after_cancel,
    advance_in_any_transaction,
    advance_or_delete,
    advance_sequences,
)
from django_backwave.store.sequences.append import (
    append_to_sequences,
    find_jobs_in_locked_sequences,
    lock_sequences,
    read_sequence_names,
    rejoin_after_requeue,
)
from django_backwave.store.sequences.heads import (
    entries_in_order,
    find_waiting_heads,
    has_no_later_job,
    read_sequence_heads,
)

__all__ = [
    "advance_after_cancel",
    "advance_in_any_transaction",
    "advance_or_delete",
    "advance_sequences",
    "append_to_sequences",
    "entries_in_order",
    "find_jobs_in_locked_sequences",
    "find_waiting_heads",
    "has_no_later_job",
    "lock_sequences",
    "read_sequence_heads",
    "read_sequence_names",
    "rejoin_after_requeue",
]
