"""Settings of a worker that uses all that needs a connection.

BACKWAVE_TEST_MAX_AGE   the jobs' database's CONN_MAX_AGE
BACKWAVE_TEST_LEGACY    the user of an alias "legacy", which leads to the same server
"""

import os

from tests.worker.settings import *  # noqa: F403
from tests.worker.settings import BACKWAVE, DATABASES

BACKWAVE |= {"LOGS": "all", "ALERT": "builtins.print", "SITE_URL": "https://shop.example.com"}
DATABASES["default"]["CONN_MAX_AGE"] = int(os.environ.get("BACKWAVE_TEST_MAX_AGE", "0"))
if user := os.environ.get("BACKWAVE_TEST_LEGACY"):
    DATABASES["legacy"] = DATABASES["default"] | {"USER": user, "PASSWORD": user}
