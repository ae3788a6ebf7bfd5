"""Handlers with the ends that `tests/worker/handlers.py` lacks."""

import threading

from django_backwave import job


@job(atomic=True)
def atomic():
    pass


@job(takes_context=True, timeout=1, max_attempts=1)
def slow(context):
    while not threading.Event().wait(0.01):
        context.raise_if_stopped()
