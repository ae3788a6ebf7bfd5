"""Keeps the worker's own queries out of traces, which even an idle worker would otherwise flood."""

import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress

from django_backwave.worker.project import startup_context
from django_backwave.worker.project.gevent_errors import annotate_gevent_errors

#: The Sentry trace that the worker's own threads continue. It is marked as not sampled.
UNSAMPLED_TRACE_ID = "bac" * 10 + "00"


def untraced_thread(name: str, body: Callable[[], None]) -> threading.Thread:
    """Return an unstarted thread in which Sentry and OpenTelemetry record nothing automatically."""

    def run() -> None:
        # Apply the project's context variables, because some of these threads call the project's code, for
        # example to build a schedule's arguments.
        startup_context.current.apply()
        with annotate_gevent_errors(), ExitStack() as stack:
            with suppress(Exception):  # an incompatible tracing library must not stop a worker
                _suppress_tracing(stack)
            body()

    return threading.Thread(target=run, name=f"backwave-{name}", daemon=True)


def sentry_baggage_header() -> dict[str, str]:
    """Return a ``baggage`` header with the id of the project's Sentry organisation, taken from its DSN.

    With ``strict_trace_continuation``, Sentry continues a trace only if this header matches.
    """
    dsn = getattr(sys.modules["sentry_sdk"].get_client(), "parsed_dsn", None)
    organisation = getattr(dsn, "org_id", None)
    return {"baggage": f"sentry-org_id={organisation}"} if organisation else {}


def unsampled_trace_headers() -> dict[str, str]:
    """Return the headers of a trace that Sentry doesn't sample, or an empty dict if Sentry isn't loaded."""
    with suppress(Exception):  # Sentry isn't loaded, or is too old
        return {
            "sentry-trace": f"{UNSAMPLED_TRACE_ID}-{UNSAMPLED_TRACE_ID[:16]}-0",
            **sentry_baggage_header(),
        }
    return {}


def _suppress_tracing(stack: ExitStack) -> None:
    if otel := sys.modules.get("opentelemetry.context"):
        otel.attach(otel.set_value(otel._SUPPRESS_INSTRUMENTATION_KEY, True))
    if sentry := sys.modules.get("sentry_sdk"):
        stack.enter_context(sentry.isolation_scope())
        sentry.continue_trace(unsampled_trace_headers())
