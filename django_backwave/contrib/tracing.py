"""The rules that the hooks for OpenTelemetry and Sentry share."""

from asyncio import CancelledError
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from django_backwave.client.context import JobContext
from django_backwave.client.hooks import batch_size
from django_backwave.core.frozen_errors import real_error
from django_backwave.core.protocol import StopReason
from django_backwave.exceptions import Snooze, Stopped
from django_backwave.logs import get_logger

logger = get_logger("tracing")

#: Seconds after the enqueue for which its trace is assumed to be still open.
TRACE_OPEN_SECONDS = 600.0

_BATCH_HEADER = "trace-batch"

#: A function that marks an attempt's span as failed with the given exception.
type MarkSpanFailed = Callable[[BaseException], None]


@contextmanager
def suppress_and_log(consequence: str) -> Iterator[None]:
    """Log and suppress any error in the block, because a tracing problem must never fail a job."""
    try:
        yield
    except Exception:
        logger.exception("action=trace_failed: %s", consequence)


@contextmanager
def trace_attempt(
    context: JobContext, start_span: Callable[[JobContext, ExitStack], MarkSpanFailed]
) -> Iterator[None]:
    """Run the block inside a span that ``start_span`` starts by entering its contexts on the given stack.

    The handler's exception is not passed to those contexts, because a tracing library would treat even a
    snooze as an error. Real failures are recorded with the function that ``start_span`` returns.
    """
    stack, mark_failed, failure = ExitStack(), None, None
    try:
        with suppress_and_log("the handler runs without a span"):
            mark_failed = start_span(context, stack)
        yield
    except BaseException as error:
        failure = real_error(error) if is_failure(real_error(error), context) else None
        raise
    finally:
        failure = context._annotations.caught if failure is None else failure
        if mark_failed is not None and failure is not None:
            with suppress_and_log("the span does not show the failure"):
                mark_failed(failure)
        del failure  # break a reference cycle: the exception's traceback refers to this frame
        with suppress_and_log("the span may be lost"):
            stack.close()


def trace_headers(name: str, parent: str | None) -> dict[str, Any]:
    """Return the job headers that store the enqueuing span's id under ``name``.

    Baggage and trace state are not stored, because a site's visitors can set them in their requests.
    """
    if not parent:
        return {}
    return {name: parent, _BATCH_HEADER: True} if batch_size.get() > 1 else {name: parent}


def should_join_enqueue_trace(context: JobContext) -> bool:
    """Whether an attempt joins the trace of its enqueue. If not, it starts a new trace with a link."""
    job = context._claimed
    soon = (job.claimed_at - job.enqueued_at).total_seconds() < TRACE_OPEN_SECONDS
    return soon and not job.failures and _BATCH_HEADER not in context.headers


def messaging_attributes(operation: str, name: str, queue: str) -> dict[str, Any]:
    """Return the attributes of an "enqueue" or a "run", by OpenTelemetry's conventions for messaging."""
    return {
        "messaging.system": "backwave",
        "messaging.operation.name": operation,
        "messaging.operation.type": "process" if operation == "run" else "send",
        "messaging.destination.name": queue,
        "backwave.job.name": name,
    }


def describe_attempt_span(context: JobContext) -> tuple[str, dict[str, Any]]:
    """Return the name and the attributes of an attempt's span."""
    job = context._claimed
    own = {"messaging.message.id": str(job.job_id), "backwave.attempt": job.start_number}
    return f"run {job.name}", messaging_attributes("run", job.name, job.queue) | own


def is_failure(error: BaseException, context: JobContext) -> bool:
    """Whether an exception should mark the span as failed. A snooze, a cancel and a shutdown shouldn't."""
    if isinstance(error, Stopped | CancelledError):
        return context._switch.reason in (None, StopReason.TIMEOUT)
    return not isinstance(error, Snooze)
