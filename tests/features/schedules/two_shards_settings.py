"""Settings of workers for which both test databases are shards."""

from tests.worker.settings import *  # noqa: F403
from tests.worker.settings import BACKWAVE

BACKWAVE["SHARDS"] = ["default", "other"]
SILENCED_SYSTEM_CHECKS = ["django_backwave.W036"]  # only jobs are sharded
