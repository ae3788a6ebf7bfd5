"""Settings of the worker processes that tests start.

BACKWAVE_TEST_MODULES   further modules with handlers
BACKWAVE_TEST_OVERRIDES   what a test has passed as `worker(overrides=...)`, as JSON
BACKWAVE_TEST_GRACE     seconds until what cannot be routed is quarantined
BACKWAVE_TEST_AROUND    what surrounds each handler, as dotted paths
BACKWAVE_TEST_MAX_OUTPUT   the setting MAX_OUTPUT
BACKWAVE_TEST_RUNNER_START   `fork` or `fresh`
BACKWAVE_TEST_DEBUG     `yes` for a project in development
BACKWAVE_TEST_USE_TZ    `no` for a project without time zones, five hours from UTC
BACKWAVE_TEST_DIRECT    `yes` for an alias "direct" that leads to the jobs' database as well
BACKWAVE_TEST_OPTIONS   more OPTIONS of the jobs' database, as JSON; `cursor_factory` is a dotted path
BACKWAVE_TEST_BEAT_EVERY   the most seconds between two heartbeats
BACKWAVE_TEST_STOP_GRACE   seconds that handlers have after the shutdown's timeout
BACKWAVE_TEST_REAL_GRACES  `yes` for the real times at the end of a stop, which a busy machine may miss
"""

import json
import os

from django.utils.module_loading import import_string

from django_backwave.core import policy
from django_backwave.core.driver import driver, maintenance_timer
from tests.settings import *  # noqa: F403

BACKWAVE = {
    "MODULES": ["tests.worker.handlers", *os.environ.get("BACKWAVE_TEST_MODULES", "").split()],
    "AROUND": os.environ.get("BACKWAVE_TEST_AROUND", "").split(),
    "RUNNER_START": os.environ.get("BACKWAVE_TEST_RUNNER_START"),
    "UNROUTABLE_GRACE": float(os.environ.get("BACKWAVE_TEST_GRACE", "3600")),
}

if "BACKWAVE_TEST_MAX_OUTPUT" in os.environ:
    BACKWAVE["MAX_OUTPUT"] = int(os.environ["BACKWAVE_TEST_MAX_OUTPUT"])

if "BACKWAVE_TEST_OVERRIDES" in os.environ:
    BACKWAVE["MODULES"].append("tests.worker.apply_overrides")

if os.environ.get("BACKWAVE_TEST_DIRECT") == "yes":
    DATABASES["direct"] = {**DATABASES["default"]}  # noqa: F405

_options = json.loads(os.environ.get("BACKWAVE_TEST_OPTIONS", "{}"))
if "cursor_factory" in _options:
    _options["cursor_factory"] = import_string(_options["cursor_factory"])
DATABASES["default"]["OPTIONS"] |= _options  # noqa: F405

DEBUG = os.environ.get("BACKWAVE_TEST_DEBUG") == "yes"

if os.environ.get("BACKWAVE_TEST_USE_TZ") == "no":
    USE_TZ = False
    TIME_ZONE = "America/New_York"

# Nobody should have to wait for these in a test.
maintenance_timer.MAINTENANCE_TASKS[maintenance_timer.SWEEP] = maintenance_timer.MAINTENANCE_TASKS[
    maintenance_timer.SWEEP
]._replace(every=0.5)
driver.MAX_HEARTBEAT_SECONDS = float(os.environ.get("BACKWAVE_TEST_BEAT_EVERY", "1"))
driver.STOP_GRACE = float(os.environ.get("BACKWAVE_TEST_STOP_GRACE", driver.STOP_GRACE))
policy.MIN_UNROUTABLE_DELAY = 0.2

if os.environ.get("BACKWAVE_TEST_REAL_GRACES") != "yes":
    driver.FLUSH_GRACE = driver.END_GRACE = 5.0
