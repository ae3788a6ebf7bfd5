"""Settings of a worker whose receivers activate a tenant. BACKWAVE_TEST_TASK_OPTIONS has OPTIONS as JSON."""

import json
import os

from tests.worker.settings import *  # noqa: F403

BACKWAVE["MODULES"].append("tests.worker.tenant_tasks")  # noqa: F405
TASKS = {
    "default": {
        "BACKEND": "django_backwave.BackWaveBackend",
        "OPTIONS": json.loads(os.environ["BACKWAVE_TEST_TASK_OPTIONS"]),
    }
}
