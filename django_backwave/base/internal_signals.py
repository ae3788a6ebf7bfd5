"""Private signals through which the kernel notifies the adapters in ``contrib``."""

from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from django.dispatch import Signal

#: Sent when a job is dead-lettered or quarantined, for error trackers. Its argument ``job`` is a
#: ``GivenUpJob``. A worker sends it after writing the job's end. For a job in a runner, the runner sends it
#: before that write, because only the runner has the exception. Unlike ``task_finished``, it needs no query.
job_given_up = Signal()

#: Sent for jobs that were just cancelled, or given up after a failure that their handlers have not reported.
#: The arguments are ``job_ids``, the alias ``using``, and ``killed`` (a cancel stopped a running handler).
#: It is sent inside the transaction that ends the jobs, if there is one.
jobs_cut_short = Signal()

#: Sent in a worker's main thread with ``event``: "ready" before its first claim, "alive" each second while it
#: is healthy, "stopping" with the signal's name as ``reason``, and "stopped".
worker_event = Signal()

#: True while the log lines and signals about an attempt's end are sent.
reporting_attempt = ContextVar("reporting_attempt", default=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class GivenUpJob:
    """A dead-lettered or quarantined job, or a failed step, for error trackers. ``scopes`` are Sentry's."""

    id: str
    name: str
    outcome: str
    cause: str
    error: BaseException | None = field(default=None, repr=False)
    scopes: Any = field(default=None, repr=False)
