"""Settings for `--failures`. Unlike those for speed, they keep the defaults of Django and the queue."""

from __future__ import annotations

import os

from benchmarks.apps import database_url, is_reliable
from benchmarks.project.settings import BACKENDS, database

QUEUE = os.environ["BENCH_QUEUE"]

SECRET_KEY = "only for benchmarks"
DATABASES = {"default": database(database_url()) | {"CONN_MAX_AGE": 0}}
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth"]
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"timed": {"format": "%(asctime)s %(levelname)s %(name)s %(message)s"}},
    "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "timed"}},
    "root": {"level": "INFO", "handlers": ["console"]},
}

if QUEUE == "django_backwave":
    INSTALLED_APPS += ["django_backwave"]
    BACKWAVE = {"MODULES": ["benchmarks.apps.failures.backwave"]}
elif QUEUE == "django-ox":
    INSTALLED_APPS += ["django_ox"]
    options = {"MAX_ATTEMPTS": 10} if is_reliable() else {}
    TASKS = {"default": {"BACKEND": BACKENDS["django_ox"], "OPTIONS": options}}
elif QUEUE == "django-tasks-db":
    INSTALLED_APPS += ["django_tasks_db"]
    TASKS = {"default": {"BACKEND": BACKENDS["django_tasks_db"]}}
elif QUEUE == "procrastinate":
    INSTALLED_APPS += ["procrastinate.contrib.django"]
    PROCRASTINATE_IMPORT_PATHS = ["benchmarks.apps.failures.procrastinate_app"]
    PROCRASTINATE_WORKER_DEFAULTS = {"shutdown_graceful_timeout": 25} if is_reliable() else {}
