"""Carries a Sentry trace from the enqueue into the handler, and reports each job that becomes a dead letter.

Works with versions 2.x and 3.x of the SDK. The event is created after the outcome is written, and not in the
hook, which can't know whether a failure is the last one, and doesn't see an ignored timeout or a crash.
So an event is lost if the worker is killed right after the write. Only a runner creates its event before
the write, because the exception can't leave its process.

Without these hooks, 2.x creates an event per ERROR line, so several per job, and 3.x by default creates none.

The tag ``backwave.outcome`` is failed, timed_out, abandoned, unroutable, unreadable or step_failed. The last
is for a step's failure that the handler has caught, which makes an event although the job goes on.
"""

import logging
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import sentry_sdk
import sentry_sdk.scope
import sentry_sdk.tracing_utils

from django_backwave.base.internal_signals import GivenUp, given_up, reporting_attempt
from django_backwave.client.context import JobContext
from django_backwave.compat import AnyTask, tasks_logger
from django_backwave.contrib import tracing
from django_backwave.core.bridge import MESSAGES, RECEIVE, trace_in
from django_backwave.worker.suppress_tracing import QUIET_TRACE, own_baggage

_HEADER = "sentry-trace"
_PARENT = re.compile(r"([0-9a-f]{32})-([0-9a-f]{16})(-[01])?")
_OPERATION = "queue.process"

#: The loggers that write an ERROR about the end of an attempt.
_TELLERS = ("django_backwave.worker", tasks_logger.name, "celery.worker.request")

#: The SDK without type checks, for the calls that not every version has.
_sdk: Any = sentry_sdk
_IS_2 = sentry_sdk.VERSION.startswith("2.")


def on_enqueue(task: AnyTask) -> dict[str, Any]:
    """The hook for ``BACKWAVE["ON_ENQUEUE"]``. Sentry's SDK makes the span of the enqueue itself."""
    with tracing.harmless("the job is enqueued without a trace"):
        parent = sentry_sdk.get_traceparent() or ""
        span = (_sdk.traces if _streams() else _sdk).get_current_span()
        # Outside a span, the whole process shares one trace id, and a schedule's job would never be sampled.
        if span is not None and _PARENT.fullmatch(parent) and not parent.startswith(QUIET_TRACE):
            # Only a RabbitMQ message needs the baggage that names the sender's organisation.
            return tracing.headers(_HEADER, parent) | (own_baggage() if task.queue_name == MESSAGES else {})
    return {}


@contextmanager
def around(context: JobContext) -> Iterator[None]:
    """The hook for ``BACKWAVE["AROUND"]``. Each attempt gets its own tags and breadcrumbs."""
    with tracing.attempt(context, _begin):
        yield


def _streams() -> bool:
    """Whether the SDK has spans without transactions: 3.x always, and a late 2.x if the project asks."""
    if not _IS_2:
        return True
    asked = getattr(sentry_sdk.tracing_utils, "has_span_streaming_enabled", None)
    return asked is not None and bool(asked(sentry_sdk.get_client().options))


def _begin(context: JobContext, stack: ExitStack) -> tracing.Mark:
    job, scope = context._claimed, stack.enter_context(sentry_sdk.isolation_scope())
    scope.set_tag("backwave.job.name", job.name)
    scope.set_tag("backwave.job.id", str(job.job_id))
    mark = (_span if _streams() else _transaction)(context, stack)

    def keep_scopes() -> None:
        # Fork the current scope, because it forgets the span when the span ends.
        context._notes.scopes = scope, _sdk.Scope.get_current_scope().fork()

    keep_scopes()  # also before the run, because a handler that ignores its timeout never reaches the end
    stack.callback(keep_scopes)
    return mark


def _origin(context: JobContext) -> re.Match[str] | None:
    return _PARENT.fullmatch(str(context.headers.get(_HEADER)))


def _incoming(context: JobContext) -> dict[str, str]:
    """Return the headers of the trace to continue. With none, the SDK starts a new one."""
    if (origin := _origin(context)) is None or not tracing.continues(context):
        return {}
    if context._claimed.name.startswith(RECEIVE):
        return trace_in(context.headers)  # the SDK decides by the sender's baggage
    return {_HEADER: origin[0], **own_baggage()}


def _described(context: JobContext) -> tuple[str, dict[str, Any]]:
    name, attributes = tracing.of_run(context)
    attributes["messaging.message.retry.count"] = context.failures
    if _IS_2 and (origin := _origin(context)):
        attributes["backwave.enqueue.trace_id"] = origin[1]  # 2.x has no links
    return name, attributes


def _span(context: JobContext, stack: ExitStack) -> tracing.Mark:
    (name, attributes), origin = _described(context), _origin(context)
    links = {"links": [{"trace_id": origin[1], "span_id": origin[2]}]} if origin and not _IS_2 else {}
    _sdk.traces.continue_trace(_incoming(context))
    span = _sdk.traces.start_span(name=name, attributes=attributes | {"sentry.op": _OPERATION}, **links)
    stack.enter_context(span)

    def mark(error: BaseException) -> None:
        span.status = "error"
        span.set_attribute("error.type", type(error).__qualname__)

    return mark


def _transaction(context: JobContext, stack: ExitStack) -> tracing.Mark:
    name, attributes = _described(context)
    # An early 2.x would otherwise keep the thread's propagation context.
    _sdk.Scope.get_isolation_scope().set_new_propagation_context()
    unstarted = _sdk.continue_trace(_incoming(context), op=_OPERATION, name=name, source="task")
    transaction = stack.enter_context(_sdk.start_transaction(unstarted))
    transaction.set_status("ok")
    for key, value in attributes.items():
        transaction.set_data(key, value)

    def mark(error: BaseException) -> None:
        transaction.set_status("internal_error")
        transaction.set_data("error.type", type(error).__qualname__)

    return mark


def _report(job: GivenUp, **_: Any) -> None:
    """Create the single event for a dead letter, in the scopes of its attempt if the hook recorded them."""
    with tracing.harmless("a job that was given up has no event"), ExitStack() as stack:
        if job.scopes is None:
            stack.enter_context(sentry_sdk.isolation_scope()).set_new_propagation_context()
        else:
            stack.enter_context(sentry_sdk.scope.use_isolation_scope(job.scopes[0]))
            stack.enter_context(sentry_sdk.scope.use_scope(job.scopes[1]))
        scope = stack.enter_context(sentry_sdk.new_scope())
        scope.set_tag("backwave.job.id", job.id)
        scope.set_tag("backwave.job.name", job.name)
        scope.set_tag("backwave.outcome", job.outcome)
        if job.error is None:
            scope.fingerprint = ["backwave", job.name, job.outcome]
            sentry_sdk.capture_event({"level": "error", "message": f"{job.name} was given up: {job.cause}"})
        else:
            _capture(job.error)


def _capture(error: BaseException) -> None:
    """Capture an exception, even a second time.

    Version 3.x captures an exception only once, but jobs can share one, such as that of a failed ``Future``.
    """
    marks = vars(error)
    if marks.get("_reported_by_backwave"):  # otherwise the handler captured it, and that event is enough
        marks.pop("_handled_by_sentry", None)
    marks["_reported_by_backwave"] = True
    sentry_sdk.capture_exception(error)


def _sifted(event: Any, hint: Any) -> Any:
    """Drop log events that duplicate a dead letter's event, and strip locals from the package's frames."""
    record = hint.get("log_record")
    if record and record.name in _TELLERS and record.levelno >= logging.ERROR and reporting_attempt.get():
        return None
    for part in ("exception", "threads"):
        for value in (event.get(part) or {}).get("values") or ():
            for frame in (value.get("stacktrace") or {}).get("frames") or ():
                if str(frame.get("module")).startswith("django_backwave."):
                    frame.pop("vars", None)
    return event


# With SDK 1.x this module reports nothing, so the events from log lines must not be dropped.
if hasattr(sentry_sdk, "isolation_scope"):
    given_up.connect(_report)
    sentry_sdk.scope.add_global_event_processor(_sifted)
