"""Settings of workers that mail `ADMINS`, by writing to a journal.

BACKWAVE_TEST_FOLDER   has the journals; each mail and `task_finished` waits until the file `go` is there
BACKWAVE_TEST_LOGGING  a key of `LOGGING_BY_NAME`
BACKWAVE_TEST_RECEIVERS  `yes` for a receiver of `task_finished`, or `quick` for one that doesn't wait
"""

import json
import logging
import os
from pathlib import Path

from django.core.mail.backends.base import BaseEmailBackend

from tests.support.processes import append_line, wait_until
from tests.worker.settings import *  # noqa: F403

FOLDER = Path(os.environ["BACKWAVE_TEST_FOLDER"])


def wait_for_go_file():
    wait_until((FOLDER / "go").exists, deadline=600)


class JournalBackend(BaseEmailBackend):
    def send_messages(self, messages):
        wait_for_go_file()
        for each in messages:
            append_line(FOLDER / "mails", json.dumps({"subject": each.subject, "body": each.body}))
        return len(messages)


class WaitingLogHandler(logging.Handler):
    def emit(self, record):
        wait_for_go_file()


ADMINS = ["ops@example.com"]
MAILERS = {"default": {"BACKEND": f"{__name__}.JournalBackend"}}

BACKWAVE["MODULES"].insert(0, "tests.worker.reporting.handlers")  # noqa: F405 - before the overrides

_CONSOLE = {"class": "logging.StreamHandler"}
_MAIL = {"class": "django.utils.log.AdminEmailHandler", "level": "ERROR"}
_SLOW = {"()": WaitingLogHandler, "level": "ERROR"}
_ROOT_AT_INFO = {"handlers": {"console": _CONSOLE}, "root": {"handlers": ["console"], "level": "INFO"}}
LOGGING_BY_NAME = {
    "default": None,
    "root": _ROOT_AT_INFO,
    "root mails too": {
        "handlers": {"console": _CONSOLE, "mail": _MAIL},
        "root": {"handlers": ["console", "mail"], "level": "INFO"},
    },
    "slow log handler": {"handlers": {"slow": _SLOW}, "loggers": {"django": {"handlers": ["slow"]}}},
    "root only mails": {"handlers": {"mail": _MAIL}, "root": {"handlers": ["mail"]}},
    "console on the worker's logger": {
        "handlers": {"console": _CONSOLE},
        "loggers": {"django_backwave.worker": {"handlers": ["console"]}},
    },
    "console for the worker's errors": {
        "handlers": {"console": _CONSOLE | {"level": "ERROR"}},
        "loggers": {"django_backwave.worker": {"handlers": ["console"]}},
    },
    "console for development only": {
        "filters": {"debug": {"()": "django.utils.log.RequireDebugTrue"}},
        "handlers": {"console": _CONSOLE | {"filters": ["debug"]}},
        "loggers": {"django_backwave.worker": {"handlers": ["console"]}},
    },
    "console on the package's logger": {
        "handlers": {"console": _CONSOLE},
        "loggers": {"django_backwave": {"handlers": ["console"]}},
    },
    "customers silenced": {
        "loggers": {"shop": {"level": "INFO"}, "shop.customers": {"handlers": [], "propagate": False}},
    },
    "tasks logger named": _ROOT_AT_INFO | {"loggers": {"django.tasks": {}}},
}
if _chosen := LOGGING_BY_NAME[os.environ.get("BACKWAVE_TEST_LOGGING", "default")]:
    LOGGING = {"version": 1, "disable_existing_loggers": False, **_chosen}
