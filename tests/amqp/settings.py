"""Settings of the workers and consumers that these tests start.

BACKWAVE_TEST_RABBITMQ_PORT   the broker's port; without it, RABBITMQ is not set
BACKWAVE_TEST_DIE             a failpoint and a number: the process kills itself when it passes that often
BACKWAVE_TEST_JOBS            the alias of the jobs' database
BACKWAVE_TEST_BLOCKED_AFTER   seconds after which a consumer logs that it is blocked
"""

import itertools
import os
import signal

from django_backwave.store.database import failpoint
from tests.worker.settings import *  # noqa: F403
from tests.worker.settings import BACKWAVE

BACKWAVE["DATABASE"] = os.environ.get("BACKWAVE_TEST_JOBS")
BACKWAVE["MODULES"] += ["tests.amqp.handlers"]

if port := os.environ.get("BACKWAVE_TEST_RABBITMQ_PORT"):
    BACKWAVE["RABBITMQ"] = {"HOST": "127.0.0.1", "PORT": port}

if plan := os.environ.get("BACKWAVE_TEST_DIE"):
    point, _, times = plan.rpartition(" ")
    passes = itertools.count(1)
    failpoint.arm(point, lambda: next(passes) >= int(times) and os.kill(os.getpid(), signal.SIGKILL))
