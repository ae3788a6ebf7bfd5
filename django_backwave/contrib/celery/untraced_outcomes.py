"""Reports to Celery the outcomes that occur outside a task's own run, such as a timeout or a cancel.

Without this, ``result.get()``, errbacks and chords would wait for such a task forever.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from uuid import UUID

from billiard.einfo import ExceptionInfo
from celery import signals, states
from celery.exceptions import NotRegistered, TimeLimitExceeded
from celery.worker.request import Request
from kombu.exceptions import ContentDisallowed, DecodeError

from django_backwave import shards
from django_backwave.base import tenants
from django_backwave.client import discovery
from django_backwave.contrib.celery import private_api, project
from django_backwave.contrib.celery.messages import Message
from django_backwave.core import celery
from django_backwave.core.outcome import EXPIRED_CAUSE
from django_backwave.core.states import REQUEUEABLE, JobState
from django_backwave.exceptions import GiveUp
from django_backwave.logs import get_logger
from django_backwave.models import Job
from django_backwave.store.running import celery_marks as store

logger = get_logger("celery")

RESULT_NOT_STORED_LOG = "action=result_not_stored job=%s: its result stays as it was"
_HOOK_FAILED_MESSAGE = "action=failure_hook_failed name=%s task=%s"


def to_exception_info(error: BaseException) -> Any:
    """Wrap an exception in the ``ExceptionInfo`` that Celery's pool passes to a request."""
    try:
        raise error
    except BaseException:
        return ExceptionInfo()


@contextmanager
def tolerate_hook_errors(request: Any) -> Iterator[None]:
    """Log and suppress the errors of errbacks and hooks in a block that stores a task's failure.

    Raising would give the job another attempt, which would call the errbacks and hooks again.
    An error is only re-raised if the failure itself hasn't been stored.
    """
    try:
        yield
    except Exception:
        state = project.result_state(request.task.backend, request.id)
        if request.store_errors and state not in (None, states.FAILURE):
            raise
        logger.exception(_HOOK_FAILED_MESSAGE, request.name, request.id)


def store_failure(request: Any, error: BaseException) -> None:
    """Make the result FAILURE, which also calls errbacks and fails a chord, and send ``task_failure``."""
    info = to_exception_info(error)
    stored = {"request": private_api.get_request_context(request), "store_result": request.store_errors}
    with tolerate_hook_errors(request):
        request.task.backend.mark_as_failure(request.id, error, info.traceback, **stored)
    _send_failure_signal(request, error, info)


def report_timeout(request: Any, error: TimeLimitExceeded) -> None:
    """Report an exceeded hard time limit by calling ``on_timeout`` and ``on_failure``, as Celery's pool does.

    Celery's own ``on_timeout`` stores the failure. If a project overrides it, ``on_failure`` stores it.
    """
    [seconds], info, is_sent = error.args, to_exception_info(error), False
    request.time_start = request.app.now().timestamp() - seconds  # for hooks that log a duration
    if type(request).on_timeout is Request.on_timeout:
        with tolerate_hook_errors(request):
            request.on_timeout(False, seconds)
            is_sent = True  # ``on_timeout`` sends ``task_failure``, unless an errback or a hook raises first
        if not is_sent:
            _send_failure_signal(request, error, info)
        with tolerate_hook_errors(request):
            request.on_failure(info, return_ok=True)  # with return_ok, this doesn't store the failure again
        return
    try:
        request.on_timeout(False, seconds)  # the project's override may not store the failure
    except Exception:
        logger.exception(_HOOK_FAILED_MESSAGE, request.name, request.id)
    with tolerate_hook_errors(request):
        request.on_failure(info)


def _send_failure_signal(request: Any, error: BaseException, info: Any) -> None:
    call = {"task_id": request.id, "args": request.args, "kwargs": request.kwargs}
    signals.task_failure.send(
        request.task, **call, exception=error, traceback=error.__traceback__, einfo=info
    )


def clear_revoked_state(request: Any) -> None:
    """Replace a REVOKED result that is left from before a requeue with STARTED.

    Otherwise the replacement task, which inherits this task's id, would be dropped as revoked.
    """
    if project.result_state(backend := request.task.backend, request.id) == states.REVOKED:
        backend.store_result(
            request.id, None, states.STARTED, request=private_api.get_request_context(request)
        )


def store_final_results(job_ids: Sequence[UUID], *, using: str, killed: bool) -> None:
    """Store REVOKED as the result of cancelled jobs, and FAILURE as the result of dead letters.

    If the result backend is unreachable, a result stays unchanged. To update it later, requeue and cancel its
    job. As in Celery, the tasks after a revoked task in a chain stay PENDING, and so does a chord that waits
    for them.
    """
    ended = [each.value for each in REQUEUEABLE]
    jobs = Job.objects.using(using).filter(pk__in=job_ids, schema=celery.SCHEMA, state__in=ended)
    if found := list(jobs.readable()):
        discovery.discover_ignoring_errors()
    requeued = store.read_marked_attempts(store.REQUEUED, [job.pk for job in found], using=using)
    for job in found:
        try:
            # Select the job's shard, so that errbacks and chord callbacks are enqueued on the same shard.
            with shards.in_database(shards.alias_if_sharded(using)), tenants.activated(tenants.of_job(job)):
                _store_final_result(job, killed=killed, requeued=job.pk in requeued)
        except Exception:  # an unreachable result backend must not keep an operator from cancelling
            logger.exception(RESULT_NOT_STORED_LOG, job.pk)


def _store_final_result(job: Job, *, killed: bool, requeued: bool) -> None:
    app, message, cancelled = project.app(), Message.from_job(job), job.state == JobState.CANCELLED
    error = GiveUp(job.cause) if job.name in app.tasks else NotRegistered(job.name)
    try:
        request = message.request(requeued=requeued)
    except ContentDisallowed, DecodeError:  # the body can't be decoded, so the task's links are unknown
        if cancelled:
            app.backend.mark_as_revoked(message.id, "revoked")
        else:
            app.backend.mark_as_failure(message.id, error)
        return
    if cancelled:
        if killed:
            reason = "terminated"
        elif job.cause == EXPIRED_CAUSE:
            reason = "expired"
        else:
            reason = "revoked"
        private_api.announce_revoked(request, reason)
    elif project.result_state(request.task.backend, message.id) != states.SUCCESS:
        store_failure(request, error)
