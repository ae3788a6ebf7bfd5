"""Loaded by a worker beside its handlers: a heartbeat that waits for minutes keeps its connection."""

from django_backwave.worker import watchdog

watchdog.UNRESPONSIVE_MARGIN_SECONDS = 3600.0
