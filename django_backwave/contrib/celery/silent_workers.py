"""Reports a cancelled task as REVOKED when the worker that should stop it no longer sends heartbeats.

Only the task's result in Celery's backend changes. The worker may be frozen and not dead, so the job keeps
its lease and its key, and still counts against its limits. The signal ``task_revoked`` and the notification
of a chord are left to ``untraced_outcomes.py`` when the job ends, so that both happen only once.
"""

from collections.abc import Collection
from functools import partial
from typing import Any
from uuid import UUID

from celery import states
from celery.exceptions import TaskRevokedError
from django.db.models import Expression, QuerySet

from django_backwave import shards
from django_backwave.base import tenants
from django_backwave.client import discovery
from django_backwave.contrib.celery import private_api, project, untraced_outcomes
from django_backwave.contrib.celery.messages import Message
from django_backwave.core.work import AttemptKey
from django_backwave.logs import get_logger
from django_backwave.models import Job
from django_backwave.store.database import clock
from django_backwave.store.reads.lookups import MAX_SILENCE_SECONDS
from django_backwave.store.running import celery_marks as store
from django_backwave.worker.add_on import AddOn, SweepResult
from django_backwave.worker.attempts import Attempts
from django_backwave.worker.runtime import Runtime

logger = get_logger("celery")


def store_revoked_results(job_ids: Collection[UUID], *, using: str) -> None:
    """Store the result REVOKED for these jobs, if they have a cancel request and an unresponsive worker."""
    if jobs := list(_cancelled_jobs_of_silent_workers(using).filter(pk__in=job_ids).readable()):
        discovery.discover_ignoring_errors()  # a task may have a result backend of its own
    for job in jobs:
        try:
            with shards.in_database(shards.alias_if_sharded(using)), tenants.activated(tenants.of_job(job)):
                _store_revoked_result(Message.from_job(job).request())
        except Exception:  # the result is stored again when the job's lease expires
            logger.exception(untraced_outcomes.RESULT_NOT_STORED_LOG, job.pk)


def _cancelled_jobs_of_silent_workers(using: str) -> Any:
    return store.cancel_requests_on_silent_workers(
        since=clock.add_seconds(clock.read(using), -MAX_SILENCE_SECONDS), using=using
    )


def _store_revoked_result(request: Any) -> None:
    backend = request.task.backend
    # Don't overwrite a final result: the worker may have stored the task's result just before it died.
    if request.store_errors and project.result_state(backend, request.id) not in states.READY_STATES:
        # Avoid mark_as_revoked(): it counts the task as done in its chord, which the job's end does again.
        error = TaskRevokedError("revoked")
        backend.store_result(
            request.id, error, states.REVOKED, request=private_api.get_request_context(request)
        )


def _find_cancel_requests(_: Expression, using: str) -> list[QuerySet[Job]]:
    return [store.running_tasks_with_cancel_request(using=using)]


class RevokedResultSweep(AddOn):
    """Regularly stores REVOKED for cancelled tasks whose workers have stopped sending heartbeats.

    Celery's revoke does that itself, but not if the worker had only just died. A cancel in the admin doesn't.
    """

    def __init__(self, runtime: Runtime, attempts: Attempts) -> None:
        super().__init__(runtime, attempts)
        self.sweeps_for = _find_cancel_requests
        self._reported: set[AttemptKey] = set()

    def announced(self) -> dict[str, Any]:
        """Put the name from ``-n`` into the worker's row, from which remote commands are answered."""
        return {"celery_name": project.hostname()} if project.flags.get("hostname") else {}

    def sweep(self) -> SweepResult:
        """Store the results in the reporter thread, so that a slow result backend doesn't delay claims."""
        using = self.runtime.using
        found = {
            AttemptKey(*row) for row in _cancelled_jobs_of_silent_workers(using).values_list("pk", "attempt")
        }
        if job_ids := [key.job_id for key in found - self._reported]:
            report = partial(store_revoked_results, job_ids, using=using)
            self.runtime.reporter.put(lambda signaller: signaller.call_with_connection_cleanup(report))
        self._reported = found
        return SweepResult()
