"""Tells Celery of the ends that its tracer has not seen, so that ``get()``, errbacks and chords go on."""

from collections.abc import Sequence
from typing import Any
from uuid import UUID

from billiard.einfo import ExceptionInfo
from celery import signals, states
from celery.exceptions import NotRegistered

from django_backwave.client import discovery
from django_backwave.contrib.celery import private, project
from django_backwave.contrib.celery.messages import Message
from django_backwave.core import celery
from django_backwave.core.outcome import EXPIRED_CAUSE
from django_backwave.core.states import REQUEUEABLE, JobState
from django_backwave.exceptions import GiveUp
from django_backwave.logs import get_logger
from django_backwave.models import Job

logger = get_logger("celery")


def info_of(error: BaseException) -> Any:
    """Return an exception as Celery's pool hands it to a request."""
    try:
        raise error
    except BaseException:
        return ExceptionInfo()


def store_failure(request: Any, error: BaseException) -> None:
    """Make the result FAILURE, which also calls errbacks and fails a chord, and send ``task_failure``."""
    info = info_of(error)
    stored = {"request": private.context_of(request), "store_result": request.store_errors}
    request.task.backend.mark_as_failure(request.id, error, info.traceback, **stored)
    call = {"task_id": request.id, "args": request.args, "kwargs": request.kwargs}
    signals.task_failure.send(
        request.task, **call, exception=error, traceback=error.__traceback__, einfo=info
    )


def end_results(job_ids: Sequence[UUID], *, using: str, killed: bool) -> None:
    """Make the results of cancelled jobs REVOKED, and of those that were given up FAILURE."""
    ended = [each.value for each in REQUEUEABLE]
    jobs = Job.objects.using(using).filter(pk__in=job_ids, schema=celery.SCHEMA, state__in=ended)
    if found := list(jobs.readable()):
        discovery.discover_if_possible()
    for job in found:
        try:
            _end_result(job, killed=killed)
        except Exception:  # a result backend that is away must not keep an operator from cancelling
            logger.exception("action=result_not_stored job=%s: its result stays as it was", job.pk)


def _end_result(job: Job, *, killed: bool) -> None:
    app, message = project.app(), Message.of_row(job)
    if job.name not in app.tasks and job.state == JobState.CANCELLED:
        app.backend.mark_as_revoked(message.id, "revoked")
    elif job.name not in app.tasks:
        app.backend.mark_as_failure(message.id, NotRegistered(job.name))
    elif job.state == JobState.CANCELLED:
        reason = "terminated" if killed else "expired" if job.cause == EXPIRED_CAUSE else "revoked"
        private.announce_revoked(message.request(), reason)
    elif project.state_of(app.tasks[job.name].backend, message.id) != states.SUCCESS:
        store_failure(message.request(), GiveUp(job.cause))
