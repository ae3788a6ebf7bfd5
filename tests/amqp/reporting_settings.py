"""Settings of a consumer that writes all its error reports to standard error."""

import os

from tests.integration.personal_data.reporting_settings import *  # noqa: F403

BACKWAVE |= {  # noqa: F405
    "MODULES": ["tests.amqp.secret_handlers"],
    "RABBITMQ": {"HOST": "127.0.0.1", "PORT": os.environ["BACKWAVE_TEST_RABBITMQ_PORT"]},
}
