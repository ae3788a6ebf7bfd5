"""Loaded by a worker: it writes its tally often."""

from django_backwave.worker import bookkeeper

bookkeeper.WRITE_EVERY = 0.2
bookkeeper.AT_THE_END = 60.0
