"""Loaded by a worker: it writes its tally often."""

from django_backwave.worker import tally_writer

tally_writer.WRITE_INTERVAL_SECONDS = 0.2
tally_writer.SHUTDOWN_WAIT_SECONDS = 60.0
