"""Settings of the workers that the tests of logs start.

BACKWAVE_TEST_LOGS      the setting LOGS
BACKWAVE_TEST_LOGGING   the setting LOGGING, as JSON
BACKWAVE_TEST_TRACKERS  when Sentry and OpenTelemetry are set up: `first`, or `last` after the capture
"""

import json
import os

from tests.worker.settings import *  # noqa: F403

BACKWAVE |= {"MODULES": ["tests.features.logs.handlers"], "LOGS": os.environ.get("BACKWAVE_TEST_LOGS")}  # noqa: F405
LOGGING = json.loads(os.environ.get("BACKWAVE_TEST_LOGGING", "{}"))

if os.environ.get("BACKWAVE_TEST_TRACKERS") == "first":
    from tests.features.logs.trackers import start_trackers

    start_trackers(os.environ["BACKWAVE_TEST_JOURNAL"])
