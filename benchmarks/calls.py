"""The names of the calls that `--request` measures, for its client and for the harness."""

from __future__ import annotations

ORM, PLAIN, TAGS, EXPIRES = "ORM insert of the same row", "plain", "with a tag", "with expires in seconds"
NEW_KEY, OLD_KEY, AFTER = "with a new key", "with a key that exists", "with after"
CELERY, DELAY = "Celery's delay() on Redis", "Celery's delay() on backwave://"
