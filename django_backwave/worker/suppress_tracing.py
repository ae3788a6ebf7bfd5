"""Keeps the worker's own statements out of traces, or an idle worker would fill them."""

import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress

from django_backwave.worker import startup_context

#: The Sentry trace that the worker's own threads continue. It is marked as not sampled.
QUIET_TRACE = "bac" * 10 + "00"


def own_thread(name: str, body: Callable[[], None]) -> threading.Thread:
    """Return a thread in which the tracing libraries that are loaded record nothing by themselves."""

    def run() -> None:
        startup_context.current.apply()  # some call the project's code, such as a schedule's arguments
        with ExitStack() as stack:
            with suppress(Exception):  # no version of theirs may stop a worker
                _hush(stack)
            body()

    return threading.Thread(target=run, name=f"backwave-{name}", daemon=True)


def own_baggage() -> dict[str, str]:
    """Return the header that names our organisation: ``strict_trace_continuation`` asks for it.

    It comes from Sentry's options, and never from a request.
    """
    dsn = getattr(sys.modules["sentry_sdk"].get_client(), "parsed_dsn", None)
    organisation = getattr(dsn, "org_id", None)
    return {"baggage": f"sentry-org_id={organisation}"} if organisation else {}


def quiet_headers() -> dict[str, str]:
    """Return the headers of a trace that Sentry doesn't sample, or none if it isn't loaded."""
    with suppress(Exception):  # or is too old
        return {"sentry-trace": f"{QUIET_TRACE}-{QUIET_TRACE[:16]}-0", **own_baggage()}
    return {}


def _hush(stack: ExitStack) -> None:
    if otel := sys.modules.get("opentelemetry.context"):
        otel.attach(otel.set_value(otel._SUPPRESS_INSTRUMENTATION_KEY, True))
    if sentry := sys.modules.get("sentry_sdk"):
        stack.enter_context(sentry.isolation_scope())
        sentry.continue_trace(quiet_headers())
