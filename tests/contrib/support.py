"""Reads what a worker with `sentry_settings.py` has reported."""

import json


def sentry_events(process):
    return [json.loads(line[6:]) for line in process.lines if line.startswith("event ")]
