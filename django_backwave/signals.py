"""Signals besides Django's own ``task_enqueued``, ``task_started`` and ``task_finished``.

The sender is the backend's class. Those about jobs are sent by a worker after the write, with these keyword
arguments: ``job_id``, ``name``, ``queue``, ``attempt``, ``worker``, and those below. A receiver of these that
raises is logged and harms nothing.
"""

from django.dispatch import Signal

#: An attempt failed, and the job will be tried again. Also ``error`` (the exception, or None), ``failures``,
#: ``max_attempts`` and ``due_in`` (seconds).
job_retrying = Signal()

#: A sweep disposed of a lapsed lease. Also ``state``, a JobState: what became of the job.
job_abandoned = Signal()

#: The fence refused an attempt's outcome: nothing of it was written. Also ``outcome``, the word refused.
job_stale = Signal()

#: Sent in a runner, the process for ``@job(process=True)``, before its first job. If a receiver raises, the
#: runner doesn't start. It has ``index``: a number from 0 that no other runner of the worker has meanwhile.
runner_started = Signal()

#: Sent in a runner before it exits, but not if it is killed. A receiver that raises is logged.
runner_stopping = Signal()
