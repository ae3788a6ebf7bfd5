"""A worker that imports this looks for alerts, and writes its tally, each second."""

from django_backwave.alerts import add_on as alerts
from django_backwave.worker import tally_writer

alerts.FIRST = alerts.EVERY = tally_writer.WRITE_EVERY = 1.0
