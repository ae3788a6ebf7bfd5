"""A primary, its replica, last night's copy for reports, and a legacy database without our tables."""

import os
from pathlib import Path

FOLDER = Path(os.environ["RIGHT_FOLDER"])


def _sqlite_settings(name, **more):
    options = {"transaction_mode": "IMMEDIATE", "timeout": 20}
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": FOLDER / name, "OPTIONS": options, **more}


SECRET_KEY = "only for tests"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django_backwave"]
DATABASES = {
    "default": _sqlite_settings("default"),
    "replica": _sqlite_settings("replica", TEST={"MIRROR": "default"}),
    "reports": _sqlite_settings("reports"),
    "legacy": _sqlite_settings("legacy"),
}
BACKWAVE = {"MODULES": ["tests.integration.no_false_warnings.jobs", "tests.kept.handlers"]}

# Checks that earlier releases had.
SILENCED_SYSTEM_CHECKS = ["django_backwave.W002", "django_backwave.W020", "django_backwave.W037"]
