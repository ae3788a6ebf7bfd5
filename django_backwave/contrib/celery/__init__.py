"""Runs a Celery project unchanged: the jobs' table is its broker, and ``backwave_worker`` its worker.

- Setup: ``project.py`` finds the app, ``discovery.py`` and ``definitions.py`` give each task its job, and
  ``beat.py`` makes schedules. ``command.py``, ``cli.py`` and ``lifecycle.py`` adapt the worker's command.
- Sending: ``transport.py`` hands one of the ``messages.py`` to ``sending.py``, over a ``connection.py``.
- Running: ``running.py`` reads the task's ``history.py``, writes a mark with ``start_marks.py``, and calls
  Celery's tracer. ``follow_ups.py`` holds what the task sends, and ``untraced_outcomes.py`` stores an end from outside.
- ``soft_limit.py`` interrupts a task, ``other_brokers.py`` warns, and ``private_api.py`` has Celery's internals.
- ``silent_workers.py`` reports a dead worker's revoked tasks, and ``stdout_redirect.py`` serves ``--logfile``.
- ``self_test.py`` tries those at a worker's start. ``argument_reprs.py`` tells the admin which arguments to hide.
- ``control.py`` and ``revoke.py`` answer ``app.control``. Importing this package makes ``backwave://`` known.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["backwave"] = "django_backwave.contrib.celery.transport:Transport"
