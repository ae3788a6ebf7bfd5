"""Makes a worker print the tenant for which each signal's receiver runs."""

import sys

from django.tasks.signals import task_enqueued, task_finished, task_started

from django_backwave.signals import job_abandoned, job_retrying
from tests.integration.tenants.support import active_tenant

NAMES = {
    task_enqueued: "enqueued",
    task_started: "started",
    task_finished: "finished",
    job_retrying: "retrying",
    job_abandoned: "abandoned",
}


def print_tenant(signal, task_result=None, job_id=None, **_):
    sys.stderr.write(f"signal {NAMES[signal]} of {job_id or task_result.id} for {active_tenant()}\n")


for each in NAMES:
    each.connect(print_tenant)
