"""Loaded by a worker beside its handlers: it soon gives up on what does not come back.

That is a handler that keeps the database to itself, and a server that does not answer.
"""

from django_backwave.worker import watchdog

watchdog.HELD_FOR = 1.5
watchdog.SILENCE = 2.0
