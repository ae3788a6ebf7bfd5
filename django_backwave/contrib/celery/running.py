"""Passes a job's message to Celery's tracer, and turns the result into the attempt's outcome.

A failure that Celery has stored and logged dead-letters the job immediately. Any other failure leads to
another attempt, which finds the start mark and tells Celery that the task was lost. So if an ``AROUND`` hook
raises after a task has returned, the body runs again only with ``acks_late``. An atomic task has already
succeeded at that point.
"""

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import cache, partial, wraps
from typing import Any, NoReturn

from celery import signals, states
from celery.app import trace
from celery.exceptions import Ignore, TimeLimitExceeded, WorkerLostError
from celery.worker.request import Request
from django.db import connections

from django_backwave.base.internal_signals import reporting_attempt
from django_backwave.client.context import Completion, JobContext
from django_backwave.contrib.celery import (
    definitions,
    history,
    private_api,
    project,
    sending,
    start_marks,
    untraced_outcomes,
)
from django_backwave.contrib.celery.definitions import UNLOCK
from django_backwave.contrib.celery.follow_ups import Held
from django_backwave.contrib.celery.history import Past, TaskRejected, TaskRetry
from django_backwave.contrib.celery.messages import Message
from django_backwave.contrib.celery.soft_limit import soft_limit
from django_backwave.core.bounds import LONGEST
from django_backwave.core.celery import retry_message
from django_backwave.core.outcome import EXPIRED_CAUSE, path_of_class
from django_backwave.exceptions import GiveUp, Retry, Snooze
from django_backwave.logs import get_logger
from django_backwave.store.database.errors import in_doubt, is_of_database, one_line
from django_backwave.store.running import celery_marks as store
from django_backwave.store.settle.atomic import DatabaseBusy, cause_of, handlers_transaction
from django_backwave.worker import clock
from django_backwave.worker.database import session_changes
from django_backwave.worker.database.connections import drop_broken
from django_backwave.worker.database.reconnect import after_error
from django_backwave.worker.running.errors import died_of_stop, storable
from django_backwave.worker.running.outcomes import EndAsCancelled

logger = get_logger("celery")

_running: ContextVar["_Attempt | None"] = ContextVar("backwave_celery_attempt", default=None)
_preparing = threading.Lock()


class _Through(BaseException):
    """Carries an exception past Celery's tracer and past ``_TaskAttempt.run``, to the worker."""

    def __init__(self, error: BaseException) -> None:
        self.error = error


def run(context: JobContext, name: str, text: str) -> str | None:
    """Run a task as its job's handler. The output is the result as Celery logs it, or the task's state."""
    try:
        return _Attempt(context, Message.loads(text, name=name, queue=context._claimed.queue)).run()
    except _Through as carried:
        error = carried.error
    raise error


@contextmanager
def _reporting() -> Iterator[None]:
    """Keep error trackers from reporting Celery's line about an earlier attempt. They get the dead letter."""
    token = reporting_attempt.set(True)
    try:
        yield
    finally:
        reporting_attempt.reset(token)


@cache
def prepare_process(app: Any) -> None:
    """Do once what Celery's worker does before its first task."""
    trace.setup_worker_optimizations(app, project.hostname())


@cache
def _most_reuses(app: Any) -> int | None:
    return int(app.conf.get("CELERY_DB_REUSE_MAX") or 0) or None


def _watch(task: Any) -> None:
    """Wrap a task's body once, to detect when the body begins and when it has returned."""
    body = task.run
    if getattr(body, "_backwave_watches", None) is task:
        return

    @wraps(body)
    def watched(*args: Any, **kwargs: Any) -> Any:
        attempt = _running.get()
        if attempt is None or attempt.entered or task.request.id != attempt.request.id:
            return body(*args, **kwargs)
        return attempt.call(partial(body, *args, **kwargs))

    vars(watched)["_backwave_watches"] = task
    task.run, task.__trace__ = watched, None  # reset the tracer, which has captured the unwrapped function


class _Delivery:
    """Records whether Celery rejects a message with a requeue.

    This is a separate object, because a callback on ``_TaskAttempt`` would form a cycle with its request.
    """

    again = False

    def reject(self, _: object, __: object, requeue: bool) -> None:
        self.again = requeue


class _Attempt:
    """Does for one attempt what Celery's worker does for one delivery."""

    request: Any
    _held: Held
    _delivery: _Delivery

    def __init__(self, context: JobContext, message: Message) -> None:
        self._context = context
        self._message = message
        self._app = project.app()
        self._task = self._app.tasks[message.name]
        self._definition = definitions.of_task(self._task)
        self._block = ExitStack()
        self._done: Completion | None = None  # set while an atomic task's transaction is open
        self.entered = False

    def run(self) -> str | None:
        with _preparing:
            prepare_process(self._app)
            _watch(self._task)
        self._app.set_current()
        # A requeue before the first attempt matters only for the expiry and for a chord.
        was_claimed = self._context._claimed.attempt > 1
        has_past = was_claimed or any(map(self._message.headers.get, ("expires", "group")))
        past = history.read(self._context) if has_past else Past()
        if past.revoked:
            raise EndAsCancelled("revoked")
        self._receive(past)
        tokens = _running.set(self), sending.holder.set(lambda outgoing: self._held.takes(outgoing))
        try:
            with self._block:
                return self._after_loss(past) if self._is_lost(past) else self._traced()
        except Exception as error:
            if self._done is None or isinstance(error, DatabaseBusy) or _may_have_landed(error):
                raise
            self._fail(error)  # an atomic task's commit was refused
        finally:
            _running.reset(tokens[0])
            sending.holder.reset(tokens[1])

    def _receive(self, past: Past) -> None:
        message, self._delivery = self._message, _Delivery()
        message.headers["retries"] = (message.headers.get("retries") or 0) + past.retries
        if past.requeued:  # an operator wants the task to run, even if it has expired
            message.headers["expires"] = None
        try:
            redelivered = past.cut_off or past.failures > past.retries
            self.request = message.request(
                self._task, redelivered=redelivered, requeued=past.requeued, on_reject=self._delivery.reject
            )
        except Exception as error:  # for example a body that accept_content refuses
            logger.exception("action=message_refused name=%s task=%s", message.name, message.id)
            self._task.backend.mark_as_failure(message.id, error)
            self._raise_reported(error)
        self._held = Held(self._context, self.request)

    # Handling an earlier attempt that was cut off.

    def _is_lost(self, past: Past) -> bool:
        """Whether the task must not start again. Also reports a timeout, or too many losses, to Celery."""
        if past.timed_out:
            error = TimeLimitExceeded(self._context._claimed.timeout_seconds)
            with _reporting():
                untraced_outcomes.time_out(self.request, error)
            if not self._delivery.again:
                self._give_up(error)
            self._receive(Past(cut_off=True, requeued=past.requeued))  # Celery can't reuse the old request
        if past.failures and self._context.failures + 1 >= self._context._claimed.max_attempts:
            self._fail(WorkerLostError(f"The task was lost or rejected {past.failures} times."))
        return past.cut_off and self._definition.job.starts_once

    def _after_loss(self, past: Past) -> str | None:
        error = WorkerLostError("The task may have started when its process ended, so it does not run again.")
        succeeded = past.abandoned and store.has_succeeded(past.abandoned, using=self._context.database)
        if succeeded or project.state_of(self._task.backend, self.request.id) == states.SUCCESS:
            if self._held.has_next_steps:  # the next steps were held back, and are lost
                self._fail(error)
            return str(states.SUCCESS)
        with _reporting(), untraced_outcomes.despite_hooks(self.request):
            self.request.on_failure(untraced_outcomes.info_of(error))
        # Unless ``retry_on_worker_lost`` has just sent a retry, the task ends here.
        if not any(each.message.id == self.request.id for each in self._held.jobs):
            self._give_up(error)
        return self._complete(states.RETRY)

    # Running the task.

    def _traced(self) -> str | None:
        request, task = self.request, self._task
        # In a test, the clock of the jobs may have reached the eta while Celery's has not.
        if request.expires and request.expires < max(filter(None, [self._app.now(), request.eta])):
            raise EndAsCancelled(EXPIRED_CAUSE)
        signals.task_received.send(sender=None, request=request)
        if not start_marks.mark(self._context):
            raise Snooze(1)  # the settle finds the cancel request, or the lost lease
        request.on_accepted(os.getpid(), clock.monotonic())
        soft = request.time_limits[1] or self._definition.soft_limit
        soft = soft if soft and project.has_time_limits() else None
        tracer = private_api.tracer_of(task, hostname=request.hostname, is_kept=project.is_worker)
        try:
            with soft_limit(soft, partial(request.on_timeout, True, soft)):
                result, info, seconds, text = tracer(*_call_of(request))
        except Exception as error:  # the tracer could not store the outcome, or a hook has raised Reject
            self._roll_back(error)
            drop_broken()
            if self._held.continues_the_task:
                return self._complete(states.RETRY)
            try:
                self._fail(error)
            except Exception:  # another attempt would repeat a task that has ended, or call it lost
                logger.exception(untraced_outcomes.NOT_STORED, self._context.job_id)
                self._give_up(error)
        # The body has returned, and then something else has failed, such as storing the result.
        if info and info.state != states.IGNORED and self._done is not None:
            self._roll_back(info.retval)
            self._fail(info.retval)
        # Celery re-raises a MemoryError to end its worker, although the failure is already stored.
        with suppress(MemoryError):
            # Celery's worker never calls the on_success of a task's own Request class.
            Request.on_success(request, (1, result, seconds) if info else (0, text, seconds))
        if info is None:
            return self._complete(None if result is None else storable(text)[:1024])
        return self._ended(info.state, info.retval)

    def call(self, body: Callable[[], Any]) -> Any:
        """Run the task's body. If the body of an atomic task returns, its transaction stays open."""
        self.entered = True
        # Limit the reuse of connections, as Celery's Django fixup does.
        body = partial(session_changes.limited, body, most=_most_reuses(self._app))
        try:
            value = self._atomically(body) if self._definition.atomic else body()
        except Ignore:
            self._held.body_has_returned = True
            raise
        except Exception as error:
            may_repeat = not (self._definition.job.starts_once or self._held.continues_the_task)
            if may_repeat and died_of_stop(error, self._context._switch):
                raise _Through(error) from None  # the job is handed back, so Celery must store no failure
            raise
        finally:
            self._context._switch.end_if_doomed()  # before the tracer can store a result
            drop_broken()  # the tracer's results and errbacks may need the database
        if self._held.continues_the_task:
            self._send_retry()
        self._held.body_has_returned = True
        return value

    def _send_retry(self) -> None:
        """Write the retry from ``retry(throw=False)``. It must exist before the tracer stores SUCCESS."""
        using = self._context.database
        # A task that reruns after a loss would send the retry twice, so its retry commits with its success.
        if self._task.acks_late or connections[using].in_atomic_block:
            if store.is_unwanted(self._context._claimed.key, using=using):
                raise _Through(EndAsCancelled("revoked"))
            return
        with suppress(DatabaseBusy):  # then ``_complete`` tries again
            with handlers_transaction(using):
                if self._held.stop_if_cancelled():
                    raise _Through(EndAsCancelled("revoked"))
                self._held.write()
            self._held.jobs = []

    def _atomically(self, body: Callable[[], Any]) -> Any:
        with ExitStack() as block:
            block.callback(drop_broken)  # also after the commit, which comes later
            try:
                done = block.enter_context(self._context.atomic())
            except DatabaseBusy as error:
                raise _Through(error) from None
            try:
                value = body()
            except Ignore:  # the job succeeds, so the task's writes must commit
                self._keep(block, done)
                raise
            self._keep(block, done)
        return value

    def _keep(self, block: ExitStack, done: Completion) -> None:
        self._block.push(block.pop_all())
        self._done = done

    def _roll_back(self, error: BaseException) -> None:
        if self._done is not None:
            self._done, self._held.jobs = None, []
            self._block.__exit__(type(error), error, None)

    # The job's outcome.

    def _ended(self, state: str, error: Any) -> str | None:
        held = self._held.jobs
        if self._delivery.again:
            raise TaskRejected(1, reason=f"rejected: {one_line(error)}")
        if state in (states.FAILURE, states.REJECTED):
            self._context._notes.expected = isinstance(error, tuple(self._task.throws))
            self._give_up(error)
        if state == states.IGNORED and self._held.continues_the_task:
            untraced_outcomes.lift_revoke(self.request)
        if state == states.RETRY and not held:
            self._fail(GiveUp(f"The task raised {error!r} and sent no retry. Write raise self.retry()."))
        if state == states.RETRY and len(held) == 1 and held[0].message.repeats(self._message):
            self._retry_in_this_job(held[0].message, error)
        return self._complete(state)

    def _retry_in_this_job(self, retry: Message, error: Any) -> None:
        """Raise to retry within this job, or return if the retry needs a new job.

        A new job is needed near ``max_attempts``, for example, because only ``max_retries`` may end retries.
        """
        eta = retry.instant("eta")
        wait = max((eta - self._app.now()).total_seconds() if eta else 0.0, 1.0)
        if self._task.name == UNLOCK and self.request.kwargs.get("max_retries") is None:
            raise Snooze(wait)  # polling is no failure
        is_next = retry.headers["retries"] == self._message.headers["retries"] + 1
        if is_next and wait < LONGEST and self._context.failures + 3 < self._context._claimed.max_attempts:
            cause = error.exc if isinstance(error.exc, BaseException) else None
            caught = error.__context__ if cause is None else cause  # a bare retry() in an except block
            reason = str(error) if caught is None else retry_message(str(error), path_of_class(type(caught)))
            raise TaskRetry(wait, reason=reason) from cause

    def _complete(self, output: str | None) -> str | None:
        """Write the held jobs in the same transaction as this job's success, so that each exists once."""
        if self._done is None and not self._held.jobs:
            start_marks.note_success(self._context)
            return output
        sending.holder.set(None)
        self._held.drop_revoked_steps()
        while self._done is None:
            try:
                self._done = self._block.enter_context(self._context.atomic())
            except DatabaseBusy as error:  # the task can't run again, so wait for as long as the lease lasts
                self._context.raise_if_stopped()
                after_error(cause_of(error), self._context.database)
                time.sleep(0.2)
        if self._held.stop_if_cancelled() and output in (states.RETRY, states.IGNORED):
            raise _Through(EndAsCancelled("revoked"))
        self._held.write()
        self._done.output = output
        return None

    def _fail(self, error: BaseException) -> NoReturn:
        """Store a failure that Celery's tracer has not stored, and dead-letter the job."""
        logger.error("action=task_failed name=%s task=%s", self.request.name, self.request.id, exc_info=error)
        self._held.jobs = []
        untraced_outcomes.store_failure(self.request, error)
        self._give_up(error)

    def _give_up(self, error: BaseException) -> NoReturn:
        self._held.stop_if_cancelled()
        for outgoing in self._held.jobs:
            outgoing.write()
        if isinstance(error, DatabaseBusy | Retry | Snooze):  # the worker would run the job again
            error = GiveUp(f"The task raised {error!r}, which only a @job may. Use self.retry().")
        self._raise_reported(error)

    def _raise_reported(self, error: BaseException) -> NoReturn:
        self._context._notes.reported = True
        raise _Through(error)


def _call_of(request: Any) -> tuple[Any, ...]:
    """Return the tracer's arguments. The chain is copied, because Celery before 5.6.3 pops a step off it."""
    given = request.request_dict
    if given.get("chain"):
        given = given | {"chain": list(given["chain"])}
    return request.id, request.args, request.kwargs, given


def _may_have_landed(error: BaseException) -> bool:
    return is_of_database(error) and in_doubt(error)
