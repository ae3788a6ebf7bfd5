"""Importing this breaks a worker: it starts jobs without locking and checking their places."""

from django_backwave.store.portable import lanes as portable
from django_backwave.store.postgres import lanes as postgres

guarded = postgres._start_sql
postgres._start_sql = lambda *args, **kwargs: guarded(*args, **kwargs).replace(
    "SELECT nth FROM lost", "SELECT 0"
)
portable._lock_valid_grants = lambda grants, using: list(grants)
