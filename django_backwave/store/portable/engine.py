"""Re-exports the portable engine's functions, so that this module implements the ``Engine`` protocol."""

from django_backwave.store.portable.claim import claim
from django_backwave.store.portable.complete import complete
from django_backwave.store.portable.insert import insert, insert_latches
from django_backwave.store.portable.lanes import list_lanes, read_gates, read_heads, start
from django_backwave.store.portable.renew import renew
from django_backwave.store.portable.scan import scan
from django_backwave.store.portable.settle import settle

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

settle_and_claim: None = None
