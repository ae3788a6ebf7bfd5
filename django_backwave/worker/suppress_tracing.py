"""Keeps the worker's own queries out of traces, which even an idle worker would otherwise flood."""

import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress

from django_backwave.worker import startup_context

#: The Sentry trace that the worker's own threads continue. It is marked as not sampled.
QUIET_TRACE = "bac" * 10 + "00"


def own_thread(name: str, body: Callable[[], None]) -> threading.Thread:
    """Return an unstarted thread in which Sentry and OpenTelemetry record nothing automatically."""

    def run() -> None:
        # Some of these threads call the project's code, for example to build a schedule's arguments.
        startup_context.current.apply()
        with ExitStack() as stack:
            with suppress(Exception):  # an incompatible tracing library must not stop a worker
                _hush(stack)
            body()

    return threading.Thread(target=run, name=f"backwave-{name}", daemon=True)


def own_baggage() -> dict[str, str]:
    """Return the header with the project's Sentry organisation, which ``strict_trace_continuation`` needs.

    The organisation comes from Sentry's options, never from a request.
    """
    dsn = getattr(sys.modules["sentry_sdk"].get_client(), "parsed_dsn", None)
    organisation = getattr(dsn, "org_id", None)
    return {"baggage": f"sentry-org_id={organisation}"} if organisation else {}


def quiet_headers() -> dict[str, str]:
    """Return the headers of a trace that Sentry doesn't sample, or an empty dict if Sentry isn't loaded."""
    with suppress(Exception):  # Sentry isn't loaded, or is too old
        return {"sentry-trace": f"{QUIET_TRACE}-{QUIET_TRACE[:16]}-0", **own_baggage()}
    return {}


def _hush(stack: ExitStack) -> None:
    if otel := sys.modules.get("opentelemetry.context"):
        otel.attach(otel.set_value(otel._SUPPRESS_INSTRUMENTATION_KEY, True))
    if sentry := sys.modules.get("sentry_sdk"):
        stack.enter_context(sentry.isolation_scope())
        sentry.continue_trace(quiet_headers())
