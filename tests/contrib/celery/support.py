"""A real worker for the Celery project, and the results of its tasks."""

from django_backwave.models import Job
from tests.support import processes
from tests.support.processes import wait_until

SETTINGS = {"DJANGO_SETTINGS_MODULE": "tests.contrib.celery.settings"}


def worker(*arguments, **environment):
    Job.objects.exists()  # with a connection of its own, this thread needs no sender
    return processes.worker("--poll", "0.05", *arguments, **SETTINGS, **environment)


def wait_for_result(sent):
    wait_until(sent.ready)
    return sent.result
