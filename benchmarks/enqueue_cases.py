"""The names of the calls that `--request` measures, for its client and for the harness."""

from __future__ import annotations

ORM_INSERT, PLAIN, WITH_TAG, WITH_EXPIRES = (
    "ORM insert of the same row",
    "plain",
    "with a tag",
    "with expires in seconds",
)
NEW_KEY, EXISTING_KEY, WITH_PARENT = "with a new key", "with a key that exists", "with after"
MODEL_KEY, IN_SEQUENCE = "with a new key made from a model instance", "into a sequence"
DELAY_ON_REDIS, DELAY_ON_BACKWAVE = "Celery's delay() on Redis", "Celery's delay() on backwave://"
