"""A worker that imports this looks for alerts, and writes its tally, each second."""

from django_backwave.alerts import add_on as alerts
from django_backwave.worker import tally_writer

alerts.FIRST_POLL_SECONDS = alerts.POLL_INTERVAL_SECONDS = tally_writer.WRITE_INTERVAL_SECONDS = 1.0
