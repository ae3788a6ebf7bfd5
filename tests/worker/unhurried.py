"""Loaded by a worker beside its handlers: it waits for longer than any test does.

It waits for its own statements, and for a handler that was told of its timeout.
"""

from django_backwave.core.driver import held_attempts
from django_backwave.worker.database import sessions

sessions.MAX_STATEMENT_SECONDS = 600.0
held_attempts.TIMEOUT_GRACE = 600.0
