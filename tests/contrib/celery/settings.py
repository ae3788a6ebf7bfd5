"""Settings of the workers that run `project.py`."""

import os
import sys

from django.core import checks
from django.db.backends.signals import connection_created

from tests.worker.settings import *  # noqa: F403

BACKWAVE = {"CELERY_APP": "tests.contrib.celery.project", "CELERY_BEAT": "BACKWAVE_TEST_BEAT" in os.environ}
BACKWAVE["MODULES"] = os.environ.get("BACKWAVE_TEST_MODULES", "").split()
BACKWAVE["AROUND"] = os.environ.get("BACKWAVE_TEST_AROUND", "").split()
DATABASES["default"]["CONN_MAX_AGE"] = int(os.environ.get("BACKWAVE_TEST_MAX_AGE", "0"))  # noqa: F405
SILENCED_SYSTEM_CHECKS = [f"django_backwave.W0{number}" for number in range(22, 34)]

if "BACKWAVE_TEST_FAILING_CHECK" in os.environ:
    checks.register(lambda **_: [checks.Error("no licence")])

connection_created.connect(lambda **_: sys.stderr.write("connection_created\n"), weak=False)
