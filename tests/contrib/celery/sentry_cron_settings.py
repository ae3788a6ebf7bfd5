"""A Celery project whose workers run ``beat_schedule``, with Sentry's cron monitors."""

import json
import sys

import sentry_sdk
from sentry_sdk.integrations.celery import CeleryIntegration

from tests.contrib.celery.settings import *  # noqa: F403

BACKWAVE["CELERY_BEAT"] = True  # noqa: F405
BACKWAVE["MODULES"].append("tests.contrib.celery.sentry_cron_handlers")  # noqa: F405


class CheckInLines(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            if item.type == "check_in":
                sys.stderr.write(f"event {json.dumps(item.payload.json)}\n")


sentry_sdk.init(transport=CheckInLines(), integrations=[CeleryIntegration(monitor_beat_tasks=True)])
