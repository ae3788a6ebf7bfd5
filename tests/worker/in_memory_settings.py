"""SQLite as `startproject` leaves it, so that Django's tests keep it in memory."""

from tests.settings import *  # noqa: F403

DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
