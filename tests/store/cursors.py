"""Watches Django's cursor, and runs attempts without `run_jobs()`, which changes the connection."""

import math
import re
from contextlib import contextmanager
from unittest import mock

from django.db.backends.utils import CursorWrapper

from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core.outcome import Succeeded
from django_backwave.worker.running.execution import Execution
from django_backwave.worker.running.state import ResolvedHandler, SharedAttemptSettings
from tests.support.factories import WORKER, claim


@contextmanager
def trace_inserts(model):
    """Collect the inserts into a model's table as Sentry does, which the connection can't notice."""
    name = model._meta.model_name
    inserts = re.compile(
        rf"(?!PREPARE).*(INSERT\s+(IGNORE\s+)?INTO .?django_backwave_|EXECUTE backwave_){name}", re.DOTALL
    )
    seen, send = [], CursorWrapper.execute

    def noting(cursor, sql, params=None):
        if inserts.match(sql):
            seen.append(sql)
        return send(cursor, sql, params)

    with mock.patch.object(CursorWrapper, "execute", noting):
        yield seen


def claim_and_run(queue):
    """Claim a queue's jobs, run their handlers in this thread, and demand that they succeed."""
    for job in claim(queue, 10, worker=WORKER, lease=600, using="default"):
        switch = StopSwitch(lease_ends=math.inf, clock=float)
        report = Execution(
            job, ResolvedHandler.for_name(job.name), SharedAttemptSettings(WORKER, "default"), switch, 0.0
        ).run()
        assert isinstance(report.outcome, Succeeded), report.outcome
