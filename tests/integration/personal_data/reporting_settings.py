"""A project that writes all its error reports to standard error, each as one line that names its channel."""

import json
import logging
import os
import sys
import traceback

import sentry_sdk
from django.core.mail.backends.base import BaseEmailBackend
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter

from tests.integration.personal_data.settings import *  # noqa: F403


def report(channel, content):
    os.write(sys.stderr.fileno(), f"{channel}: {json.dumps(content, default=repr)}\n".encode())


def describe(error):
    """Return all that can be read from an exception, with the variables of its frames."""
    return "".join(traceback.TracebackException.from_exception(error, capture_locals=True).format())


class RecordReporter(logging.Handler):
    def emit(self, record):
        report("log", [record.getMessage(), record.exc_info and describe(record.exc_info[1])])


class MailReporter(BaseEmailBackend):
    def send_messages(self, email_messages):
        for each in email_messages:
            report("mail", [each.subject, each.body, [part[0] for part in each.alternatives]])


class SentryReporter(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        report("sentry", envelope.serialize().decode())


class SpanReporter(SpanExporter):
    def export(self, spans):
        for each in spans:
            report("span", each.to_json())


sentry_sdk.init(transport=SentryReporter(), traces_sample_rate=1.0)
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(SpanReporter()))
trace.set_tracer_provider(provider)

ADMINS = ["ops@example.com"]
EMAIL_BACKEND = f"{__name__}.MailReporter"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {
        "records": {"()": RecordReporter},
        "console": {"class": "logging.StreamHandler"},
        "mails": {"class": "django.utils.log.AdminEmailHandler", "level": "WARNING", "include_html": True},
    },
    "root": {"handlers": ["records", "console", "mails"], "level": "INFO"},
}
BACKWAVE |= {  # noqa: F405
    "MODULES": ["tests.integration.personal_data.reporting_handlers"],
    "AROUND": [
        "django_backwave.contrib.sentry.around",
        "django_backwave.contrib.opentelemetry.around",
        "tests.integration.personal_data.reporting_handlers.fail_at_exit",
    ],
}
