"""The answers to "was this job enqueued?": from an error, a receipt and ``resolve()``."""

import hashlib
from enum import StrEnum

#: How long a prepared enqueue may be carried out, unless it has its own deadline.
DEFAULT_DEADLINE_SECONDS = 300.0

#: Seconds for which an operation is remembered after its deadline.
REMEMBER_SECONDS = 24 * 3600.0

#: The cause of the row that keeps an enqueue from being applied too late.
RESOLVED_CAUSE = "resolved as not applied: it was never enqueued"

#: The digests of the operation rows left behind when a job with ``keep``, or its outbox delivery, is pruned.
SUCCEEDED_AND_PRUNED = "succeeded"
DELIVERED = "delivered"


def prune_digest(queue: str = "") -> str:
    """Return the digest of the operation that records an early prune of one queue, or of all queues."""
    return hashlib.sha256(f"prune {queue}".encode()).hexdigest()


class Disposition(StrEnum):
    """Whether an enqueue that raised may have been applied."""

    KNOWN_NOT_APPLIED = "known_not_applied"
    UNKNOWN = "unknown"


class Confirmed(StrEnum):
    """Whether an enqueue is known to be committed."""

    IN_TRANSACTION = "in_transaction"  # the caller's commit is pending
    COMMITTED = "committed"
    COMMITTED_DURABLE = "committed_durable"  # the commit is also on disk, and survives a power loss


class Resolution(StrEnum):
    """Whether a prepared enqueue was applied."""

    APPLIED = "applied"
    NOT_APPLIED = "not_applied"  # the enqueue was not applied, and never will be
    UNKNOWN = "unknown"  # a transaction that may apply it is still open, or too much time has gone by
