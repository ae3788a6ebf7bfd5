"""Settings of workers that have the keys in BACKWAVE_TEST_KEYS."""

import os

from tests.worker.settings import *  # noqa: F403

BACKWAVE |= {  # noqa: F405
    "MODULES": [os.environ.get("BACKWAVE_TEST_HANDLERS", "tests.integration.personal_data.handlers")],
    "ENCRYPTION_KEYS": os.environ["BACKWAVE_TEST_KEYS"].split(),
    "LOGS": "all",
}
