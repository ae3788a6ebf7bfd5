"""The entries of ``beat_schedule`` that Sentry monitors, and a job that looks at what they leave behind."""

import sentry_sdk

from django_backwave import job
from tests.contrib.celery.project import app

HEADERS = {"colour": "red"}

app.conf.beat_schedule = {
    "report": {"task": "note", "schedule": 3600, "args": ["report"], "options": {"headers": HEADERS}},
    "broken": {"task": "fail", "schedule": 3600},
}


@job(name="describe_leftovers")
def describe_leftovers():
    return {"trace": sentry_sdk.get_traceparent(), "headers": HEADERS}
