"""Chooses the engine that runs a worker's busy statements, so that the doors name no database vendor."""

from collections.abc import Callable
from typing import NamedTuple

from django_backwave.core.limits import Head, LimitSnapshot
from django_backwave.core.protocol import Verdict
from django_backwave.core.work import AttemptKey
from django_backwave.store.claim_types import ClaimResult, Started
from django_backwave.store.database.locking import is_postgres
from django_backwave.store.portable import lanes
from django_backwave.store.portable.claim import claim
from django_backwave.store.portable.complete import complete
from django_backwave.store.portable.insert import insert, insert_latches
from django_backwave.store.portable.renew import renew
from django_backwave.store.portable.scan import scan
from django_backwave.store.portable.settle import settle
from django_backwave.store.postgres import batch
from django_backwave.store.postgres import lanes as lanes_at_once
from django_backwave.store.postgres.complete import complete as complete_at_once
from django_backwave.store.postgres.insert import insert as insert_arrays
from django_backwave.store.postgres.insert import insert_latches as latch_arrays
from django_backwave.store.postgres.renew import renew as renew_batch
from django_backwave.store.postgres.scan import scan as scan_at_once
from django_backwave.store.settlements import CompletionResult


class Engine(NamedTuple):
    """One function for each statement. ``settle_and_claim``, if there is one, takes one round trip."""

    insert: Callable[..., None]
    insert_latches: Callable[..., None]
    scan: Callable[..., dict[str, float]]
    claim: Callable[..., ClaimResult]
    renew: Callable[..., dict[AttemptKey, bool]]
    settle: Callable[..., dict[AttemptKey, Verdict]]
    complete: Callable[..., CompletionResult]
    list_lanes: Callable[..., tuple[list[str], bool]]
    read_heads: Callable[..., list[Head]]
    read_gates: Callable[..., LimitSnapshot]
    start: Callable[..., Started]
    settle_and_claim: Callable[..., tuple[dict[AttemptKey, Verdict], ClaimResult]] | None = None


PORTABLE = Engine(
    insert,
    insert_latches,
    scan,
    claim,
    renew,
    settle,
    complete,
    lanes.list_lanes,
    lanes.read_heads,
    lanes.read_gates,
    lanes.start,
)
POSTGRES = Engine(
    insert_arrays,
    latch_arrays,
    scan_at_once,
    batch.claim,
    renew_batch,
    batch.settle,
    complete_at_once,
    lanes_at_once.list_lanes,
    lanes_at_once.read_heads,
    lanes_at_once.read_gates,
    lanes_at_once.start,
    batch.run,
)


def engine(using: str) -> Engine:
    """Return the engine for a database alias."""
    return POSTGRES if is_postgres(using) else PORTABLE
