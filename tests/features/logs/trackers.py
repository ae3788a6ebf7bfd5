"""Sets up error trackers, from the settings or from a handler."""

import logging

from tests.support.processes import append_line


def start_trackers(file):
    """Let Sentry and OpenTelemetry write what they get into a journal."""
    import sentry_sdk
    from opentelemetry import _logs
    from opentelemetry.instrumentation.logging import LoggingInstrumentor
    from opentelemetry.sdk._logs import LoggerProvider
    from opentelemetry.sdk._logs.export import ConsoleLogRecordExporter, SimpleLogRecordProcessor
    from sentry_sdk.integrations.logging import LoggingIntegration

    def to_sentry(event, _):
        append_line(file, f"sentry {event['logentry']['formatted']} {event['extra'].get('job_id')}")

    def to_otel(data):
        append_line(file, f"otel {data.log_record.body} {data.log_record.attributes.get('job_id')}")
        return ""

    class Nowhere(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            pass

    integrations = [LoggingIntegration(event_level=logging.ERROR)]
    sentry_sdk.init(
        "http://key@localhost/1", transport=Nowhere, before_send=to_sentry, integrations=integrations
    )
    provider = LoggerProvider()
    provider.add_log_record_processor(SimpleLogRecordProcessor(ConsoleLogRecordExporter(formatter=to_otel)))
    _logs.set_logger_provider(provider)
    LoggingInstrumentor().instrument()
