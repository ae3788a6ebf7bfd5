"""Runs a Celery project unchanged: the jobs' table is its broker, and ``backwave_worker`` its worker.

A message goes from ``transport.py`` through ``sending.py`` into a job, and ``running.py`` hands it to
Celery's tracer. ``definitions.py`` gives each task its job.
Importing this package makes ``backwave://`` known.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["backwave"] = "django_backwave.contrib.celery.transport:Transport"
