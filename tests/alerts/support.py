"""What the processes that alert are given."""

import logging
import os
import threading

from django.apps import AppConfig
from django.core.mail.backends.base import BaseEmailBackend
from django.utils.log import AdminEmailHandler

from tests.support.processes import append_line


class FastAlertsConfig(AppConfig):
    """Makes workers look often. All ERRORs go to ADMINS, and to a tracker."""

    name = "tests.alerts"

    def ready(self):
        from celery.signals import after_setup_logger

        from django_backwave.alerts import add_on, decide

        add_on.FIRST_POLL_SECONDS = add_on.POLL_INTERVAL_SECONDS = float(
            os.environ.get("BACKWAVE_TEST_LOOK_EVERY", "0.2")
        )
        if "BACKWAVE_TEST_STILL" in os.environ:
            decide.REPORT_AFTER_SECONDS = 0
        after_setup_logger.connect(_add_log_handlers)
        _add_log_handlers(logging.root)


def _add_log_handlers(logger, **_):
    logger.handlers = [logging.StreamHandler(), AdminEmailHandler(), ErrorTrackerHandler(logging.ERROR)]
    logger.handlers[1].setLevel(logging.ERROR)


class ErrorTrackerHandler(logging.Handler):
    def emit(self, record):
        append_line(os.environ["BACKWAVE_TEST_MAILS"] + ".tracked", record.name)


class JournalEmailBackend(BaseEmailBackend):
    def __init__(self, fail_silently=False, **kwargs):
        super().__init__(**kwargs)

    def send_messages(self, email_messages):
        for each in email_messages:
            append_line(os.environ["BACKWAVE_TEST_MAILS"], each.subject.removeprefix("[Django] "))


def hang_forever(digest):
    append_line(os.environ["BACKWAVE_TEST_MAILS"], "hangs")
    threading.Event().wait()
