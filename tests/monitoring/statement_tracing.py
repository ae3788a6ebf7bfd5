"""Loaded by a worker: both libraries trace every statement, and it writes a line for each span."""

import sys
import threading

import sentry_sdk
from django.db.backends.signals import connection_created
from django.dispatch import receiver
from opentelemetry import trace
from opentelemetry.instrumentation import dbapi
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from sentry_sdk.integrations.django import DjangoIntegration


def print_span(library, name):
    sys.stderr.write(f"span {library} thread={threading.current_thread().name} {name!r}\n")


class PrintingSpanProcessor(SpanProcessor):
    def on_end(self, span):
        print_span("otel", span.name)


class StderrTransport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            if item.type == "event":
                sys.stderr.write(f"event {item.payload.json.get('transaction')}\n")


@receiver(connection_created)
def instrument(connection, **_):
    connection.connection = dbapi.instrument_connection(__name__, connection.connection, "sqlite")


trace.set_tracer_provider(TracerProvider())
trace.get_tracer_provider().add_span_processor(PrintingSpanProcessor())
of_3 = {
    "before_send_span": lambda span, _: print_span("sentry", span["name"]) or span,
    "strict_trace_continuation": True,
}
sentry_sdk.init(
    dsn="https://key@o1.ingest.sentry.invalid/1",
    transport=StderrTransport,
    traces_sample_rate=1.0,
    **({} if sentry_sdk.VERSION.startswith("2.") else of_3),
    integrations=[DjangoIntegration()],
    auto_enabling_integrations=False,
)
