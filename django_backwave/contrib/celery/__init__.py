"""Runs a Celery project unchanged: the jobs' table is its broker, and ``backwave_worker`` its worker.

- Setup: ``project.py`` finds the app. ``discovery.py`` and ``definitions.py`` give each task a job, and
  ``beat.py`` declares schedules. ``command.py``, ``cli.py`` and ``lifecycle.py`` adapt the worker's command.
- Sending: ``transport.py`` receives a message (``messages.py``), ``sending.py`` turns it into a job, and
  ``connection.py`` chooses the connection for the write. ``other_brokers.py`` warns of misrouted tasks.
- Running: ``task_execution.py`` reads the earlier attempts (``history.py``), records the start
  (``start_marks.py``), and runs the task. ``deferred_sends.py`` defers its retries and chained tasks.
  ``soft_limit.py`` enforces the soft time limit, and ``stdout_redirect.py`` copies prints to ``--logfile``.
- Results: ``untraced_outcomes.py`` stores outcomes that the tracer didn't see, and ``silent_workers.py``
  reports a dead worker's revoked tasks.
- Remote control: ``control.py``, ``revoke.py`` and ``inspect_replies.py`` implement ``app.control``.
- ``private_api.py`` has all use of Celery's internals, and ``self_test.py`` tests them when a worker starts.
- ``argument_reprs.py`` tells the admin which arguments to hide.

Importing this package registers the transport ``backwave://``.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["backwave"] = "django_backwave.contrib.celery.transport:Transport"
