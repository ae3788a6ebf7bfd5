"""Settings of workers for which both test databases are shards."""

from tests.worker.settings import *  # noqa: F403
from tests.worker.settings import BACKWAVE

BACKWAVE["SHARDS"] = ["default", "other"]
