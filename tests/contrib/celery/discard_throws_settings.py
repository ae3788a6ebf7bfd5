"""Settings of a Celery project that discards the jobs of expected failures."""

from tests.contrib.celery.settings import *  # noqa: F403
from tests.contrib.celery.settings import BACKWAVE

BACKWAVE["CELERY_DISCARD_THROWS"] = True
