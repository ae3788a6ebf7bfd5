"""Settings of a worker whose router is told its shard, without the setting SHARDS."""

import os

from tests.worker.settings import *  # noqa: F403


class ShardRouter:
    def db_for_write(self, model, **hints):
        return os.environ["SHARD"]

    db_for_read = db_for_write


DATABASE_ROUTERS = [ShardRouter()]
