"""Settings of a consumer that writes all its error reports to standard error.

BACKWAVE_TEST_BREAK_MAILS   if set, each mail to ADMINS raises
"""

import os

from django.core.mail.backends.base import BaseEmailBackend

from tests.integration.personal_data.reporting_settings import *  # noqa: F403

BACKWAVE |= {  # noqa: F405
    "MODULES": ["tests.amqp.secret_handlers"],
    "RABBITMQ": {"HOST": "127.0.0.1", "PORT": os.environ["BACKWAVE_TEST_RABBITMQ_PORT"]},
}


class RefusingMailBackend(BaseEmailBackend):
    def send_messages(self, email_messages):
        raise RuntimeError("the mail service has refused")


if os.environ.get("BACKWAVE_TEST_BREAK_MAILS"):
    EMAIL_BACKEND = f"{__name__}.RefusingMailBackend"
    LOGGING["loggers"] = {"pika": {"level": "ERROR"}}  # noqa: F405 - it warns when a consumer inspects its queues
