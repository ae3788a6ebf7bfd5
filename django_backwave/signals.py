"""Signals besides Django's own ``task_enqueued``, ``task_started`` and ``task_finished``.

The sender is the backend's class. A worker sends the ``job_*`` signals after it has written to the database.
Their keyword arguments are ``job_id``, ``name``, ``queue``, ``attempt``, ``worker``, and the extra arguments
listed below. If one of their receivers raises, the error is logged and has no other effect.
"""

from django.dispatch import Signal

#: An attempt failed, and the job will be retried. It also carries ``error`` (the exception, or None),
#: ``failures``, ``max_attempts`` and ``due_in`` (seconds).
job_retrying = Signal()

#: A sweep ended an attempt whose lease had expired. It also carries ``state``, the job's new JobState.
job_abandoned = Signal()

#: The fence refused an attempt's outcome, so nothing was written. It also carries the refused ``outcome``.
job_stale = Signal()

#: Sent in a runner, the process for ``@job(process=True)``, before its first job. If a receiver raises, the
#: runner doesn't start. Argument: ``index``, a number from 0 that is unique among the worker's live runners.
runner_started = Signal()

#: Sent in a runner before it exits, but not if it is killed. A receiver that raises is logged.
runner_stopping = Signal()
