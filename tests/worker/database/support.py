"""Jobs that compete for a worker's connections."""

import json
import sys

import pytest
from django.db import connection

from django_backwave.core.states import JobState
from tests.support.factories import ready_job
from tests.worker.support import wait_for_state

CONNECTION_HANDLERS = {"BACKWAVE_TEST_MODULES": "tests.worker.connection_handlers"}

#: PyMySQL has no public way to reset a session, so with it each job gets a new one.
USES_PYMYSQL = connection.vendor == "mysql" and sys.modules["MySQLdb"].__name__ == "pymysql"
needs_reset = pytest.mark.skipif(USES_PYMYSQL, reason="PyMySQL can't reset a session")
MYSQL_SESSIONS_OF_THREE_JOBS = 3 if USES_PYMYSQL else 1


def enqueue_competing_jobs(folder, kinds, count, using="default"):
    calls = [
        (kind, [str(folder / "journal"), f"{folder.name[-20:]} {kind} {n}"])
        for n in range(count)
        for kind in kinds
    ]
    return [
        ready_job(now=None, name=kind, payload=json.dumps({"args": args, "kwargs": {}}), using=using)
        for kind, args in calls
    ]


def all_succeed(jobs):
    return {wait_for_state(job, JobState.SUCCEEDED).failures for job in jobs} == {0}
