"""Loaded by a worker beside its handlers: it soon gives up on what does not come back.

That is a handler that keeps the database to itself, and a server that does not answer.
"""

from django_backwave.worker import watchdog

watchdog.WRITE_LOCK_GRACE_SECONDS = 1.5
watchdog.UNRESPONSIVE_MARGIN_SECONDS = 2.0
