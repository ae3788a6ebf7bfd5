"""The schedules of real workers. BACKWAVE_TEST_HANG adds one whose key function hangs."""

import os
import sys
from datetime import timedelta
from pathlib import Path

from django.dispatch import receiver
from django.tasks.signals import task_enqueued

from django_backwave import schedule
from django_backwave.features.schedules import builds_in_progress
from tests.features.schedules.handlers import tick
from tests.support.processes import wait_until

SECOND = timedelta(seconds=1)


def each(at, who):
    return f"{who}:{at}"


def hanging():
    folder = Path(os.environ["BACKWAVE_TEST_HANG"])
    (folder / "hangs").touch()
    wait_until((folder / "go").exists, deadline=600)
    return "late"


@receiver(task_enqueued)
def heard(task_result, **_):
    sys.stderr.write(f"heard of {task_result.id}\n")


for number in range(6):
    task = tick.using(key=each) if number % 2 else tick
    schedule(task, SECOND, name=f"s{number}", kwargs={"who": number}, occurrence="at", overlap=True)

if "BACKWAVE_TEST_HANG" in os.environ:
    builds_in_progress.BUILD_TIMEOUT_SECONDS = 1.0
    schedule(tick.using(key=hanging), SECOND, name="hanging")
