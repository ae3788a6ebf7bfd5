"""The payload of a call, for tests that need no registered job."""

from django_backwave.client.arguments.encode import encode_call
from django_backwave.client.jobs import BackWaveTask


def task_at(where, **options):
    """Return a task with this module path that takes any arguments."""

    def handler(*args, **kwargs): ...

    handler.__module__, _, handler.__qualname__ = where.rpartition(".")
    return BackWaveTask.unchecked(func=handler, job_name=where, **options)


def encode_arguments(where, args, kwargs):
    """Return the payload's text for a plain ``@task``."""
    return encode_call(task_at(where), args, kwargs).text
