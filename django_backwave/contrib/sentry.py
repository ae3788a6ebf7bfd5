"""Carries a Sentry trace from the enqueue into the handler."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import sentry_sdk

from django_backwave.client.context import JobContext
from django_backwave.compat import AnyTask
from django_backwave.contrib import tracing
from django_backwave.worker.untraced import QUIET_TRACE

_HEADER = "sentry-trace"
_PARENT = re.compile(r"([0-9a-f]{32})-([0-9a-f]{16})(-[01])?")


def on_enqueue(task: AnyTask) -> dict[str, Any]:
    """The hook for ``BACKWAVE["ON_ENQUEUE"]``. Sentry's SDK makes the span of the enqueue itself."""
    parent = sentry_sdk.get_traceparent() or ""
    # Outside a span the id is the whole process's, and a schedule's job would never be sampled.
    if sentry_sdk.get_current_span() is None or parent.startswith(QUIET_TRACE):
        return {}
    return tracing.headers(_HEADER, parent)


@contextmanager
def around(context: JobContext) -> Iterator[None]:
    """The hook for ``BACKWAVE["AROUND"]``. Each attempt gets its own tags and breadcrumbs."""
    origin = _PARENT.fullmatch(str(context.headers.get(_HEADER)))
    name, attributes = tracing.of_run(context)
    with sentry_sdk.isolation_scope():
        if origin and tracing.continues(context):
            sentry_sdk.continue_trace({_HEADER: origin[0]})
        else:
            sentry_sdk.new_trace()
        span = sentry_sdk.start_span(
            name=name,
            attributes=attributes
            | {"sentry.op": "queue.process", "messaging.message.retry.count": context.failures},
            links=[{"trace_id": origin[1], "span_id": origin[2]}] if origin else None,
        )
        try:
            yield
        except BaseException as error:
            if tracing.is_failure(error, context):
                span.status = "error"
                span.set_attribute("error.type", type(error).__qualname__)
                if context.failures + 1 >= context._claimed.max_attempts or context._task.is_final(error):
                    sentry_sdk.capture_exception(error)  # here it still has its trace and its tags
            raise
        finally:
            span.end()
