"""The schedules of draining workers. BACKWAVE_TEST_SCHEDULE chooses one."""

import os
import time
from datetime import timedelta

from django_backwave import job, schedule
from django_backwave.features.schedules import drain, scheduler
from tests.features.schedules.handlers import tick

YEARLY = "0 0 1 1 *"


@job(name="outlast-interval")
def outlast_interval():
    time.sleep(2.5)


def slow_key():
    time.sleep(2 * scheduler.REPLACE_THREAD_AFTER_SECONDS)
    return "slow"


match os.environ["BACKWAVE_TEST_SCHEDULE"]:
    case "yearly":
        schedule(tick, YEARLY, name="it", overlap=True, catch_up=2)
    case "slow key":
        schedule(tick.using(key=slow_key), YEARLY, name="it")
    case "frequent":
        schedule(outlast_interval, timedelta(seconds=1), name="it", overlap=True)
    case "no retries":
        drain.MAX_RETRY_SECONDS = 0.0
        schedule(tick, YEARLY, name="it")
