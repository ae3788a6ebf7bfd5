"""Re-exports the PostgreSQL engine's functions, so that this module implements the ``Engine`` protocol."""

from django_backwave.store.postgres.batch import claim, settle, settle_and_claim
from django_backwave.store.postgres.complete import complete
from django_backwave.store.postgres.insert import insert, insert_latches
from django_backwave.store.postgres.lanes import list_lanes, read_gates, read_heads, start
from django_backwave.store.postgres.renew import renew
from django_backwave.store.postgres.scan import scan

__all__ = [
    "claim",
    "complete",
    "insert",
    "insert_latches",
    "list_lanes",
    "read_gates",
    "read_heads",
    "renew",
    "scan",
    "settle",
    "settle_and_claim",
    "start",
]
