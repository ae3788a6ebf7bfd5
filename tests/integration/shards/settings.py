"""The test project with the shards that `support.Shards` has made."""

import json
import os

from tests.settings import *  # noqa: F403
from tests.settings import DATABASES

_SHARDS = json.loads(os.environ["BACKWAVE_TEST_SHARDS"])

DATABASES |= {alias: DATABASES["default"] | changes for alias, changes in _SHARDS.items()}
DATABASE_ROUTERS = ["tests.integration.shards.jobs.Router"]
BACKWAVE = {
    "SHARDS": list(_SHARDS),
    "LOGS": "all",
    "MODULES": ["tests.integration.shards.jobs", *os.environ.get("BACKWAVE_TEST_MODULES", "").split()],
}
