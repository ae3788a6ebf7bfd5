"""Loaded by a worker: it writes its tally often."""

from django_backwave.worker import tally_writer

tally_writer.WRITE_EVERY = 0.2
tally_writer.AT_THE_END = 60.0
