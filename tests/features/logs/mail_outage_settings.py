"""Settings of workers whose error mails fail.

BACKWAVE_TEST_ERROR     the built-in exception that sending raises
"""

import builtins
import os

from django.utils.log import AdminEmailHandler

from tests.features.logs.settings import *  # noqa: F403


class FailingMailHandler(AdminEmailHandler):
    """Raises, as the real one does with `MAILERS`."""

    def emit(self, record):
        raise getattr(builtins, os.environ["BACKWAVE_TEST_ERROR"])("the mail server is down")


LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {
        "console": {"class": "logging.StreamHandler"},
        "mail": {"()": FailingMailHandler, "level": "ERROR"},
    },
    "root": {"handlers": ["console", "mail"], "level": "INFO"},
}
