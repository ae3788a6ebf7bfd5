"""Performs the functions of `actions.py` as a Celery task."""

from tests.contrib.celery.project import app
from tests.worker.leftovers import actions

actions.lower_descriptor_limit()


@app.task(name="leftovers.celery")
def perform_in_celery_task(action, *args):
    return actions.perform(action, *args)
