"""Importing this breaks a worker: it starts jobs without locking and checking their places."""

from django_backwave.store.portable import lanes as portable
from django_backwave.store.postgres import lanes as postgres

guarded = postgres._lease_from_lanes_sql
postgres._lease_from_lanes_sql = lambda *args, **kwargs: guarded(*args, **kwargs).replace(
    "SELECT nth FROM lost", "SELECT 0"
)
portable._lock_unchanged_limit_rows = lambda grants, using: list(grants)
