"""Settings: the database and the backend under test come from the environment; see `benchmarks.processes`."""

from __future__ import annotations

import os
from datetime import timedelta
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

APP = os.environ.get("BENCH_APP", "django_backwave")
USES_DEFAULTS = "BENCH_DEFAULTS" in os.environ
BACKENDS = {
    "django_backwave": "django_backwave.BackWaveBackend",
    "django_tasks_db": "django_tasks_db.DatabaseBackend",
    "django_absurd": "django_absurd.backends.AbsurdBackend",
    "django_ox": "django_ox.backend.OxBackend",
    "steady_queue": "steady_queue.backend.SteadyQueueBackend",
}


def database(url: str) -> dict[str, Any]:
    """Return the entry of DATABASES for `url`, set up as the documentation of django_backwave says."""
    parts = urlsplit(url)
    if parts.scheme == "sqlite":
        return {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": Path(parts.path),
            "OPTIONS": {
                "transaction_mode": "IMMEDIATE",
                "timeout": 20,
                "init_command": "PRAGMA journal_mode=WAL;",
            },
        }
    return {
        "ENGINE": "django.db.backends." + ("mysql" if parts.scheme == "mysql" else "postgresql"),
        "NAME": parts.path.removeprefix("/"),
        "USER": unquote(parts.username or ""),
        "PASSWORD": unquote(parts.password or ""),
        "HOST": parts.hostname or "",
        "PORT": str(parts.port or ""),
        # With Django's default of 0, some contestants would reconnect for every job.
        "CONN_MAX_AGE": 0 if USES_DEFAULTS else None,
    }


SECRET_KEY = "only for benchmarks"
DEBUG = False
USE_TZ = True
TIME_ZONE = "UTC"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["benchmarks.project"]
if APP in BACKENDS:
    INSTALLED_APPS += ["django.contrib.contenttypes", "django.contrib.auth", APP]
    TASKS = {"default": {"BACKEND": BACKENDS[APP], "QUEUES": []}}
DATABASES = {"default": database(os.environ.get("BENCH_DATABASE_URL", "sqlite:///nowhere"))}

if APP == "django_absurd":  # it creates tables per queue, so keep the default QUEUES
    TASKS = {"default": {"BACKEND": BACKENDS[APP]}}
if APP == "steady_queue" and not USES_DEFAULTS:
    from steady_queue.configuration import Configuration

    threads = int(os.environ.get("BENCH_CONCURRENCY", "10"))
    STEADY_QUEUE = Configuration.Options(
        workers=[Configuration.Worker(threads=threads, polling_interval=timedelta(seconds=0.1))],
        dispatchers=[],
        recurring_tasks=[],
        skip_recurring=True,
    )

if "BENCH_BACKWAVE_NOTIFY" in os.environ:
    BACKWAVE = {"NOTIFY": os.environ["BENCH_BACKWAVE_NOTIFY"] == "1"}
if os.environ.get("BENCH_KEEP_DONE"):
    BACKWAVE = {"KEEP_DONE": timedelta(hours=int(os.environ["BENCH_KEEP_DONE"]))}
if "BENCH_CELERY_APP" in os.environ:
    BACKWAVE = {"CELERY_APP": os.environ["BENCH_CELERY_APP"]}
if "BENCH_SHARDS" in os.environ:  # the URLs; the first is the usual database
    others = os.environ["BENCH_SHARDS"].split()[1:]
    DATABASES |= {f"shard_{number}": database(url) for number, url in enumerate(others, 2)}
    BACKWAVE = {"SHARDS": list(DATABASES)}
    SILENCED_SYSTEM_CHECKS = ["django_backwave.W036"]  # only jobs are sharded

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"level": "WARNING", "handlers": ["console"]},
    "loggers": {name: {"level": "WARNING"} for name in ("django", "django.tasks", *BACKENDS)},
}
if os.environ.get("BENCH_DEFAULT_LOG") == "root":  # as many projects have it
    LOGGING |= {"root": {"level": "INFO", "handlers": ["console"]}, "loggers": {}}
elif "BENCH_DEFAULT_LOG" in os.environ:
    LOGGING = {}  # Django's default, with which the worker logs a line for each job
