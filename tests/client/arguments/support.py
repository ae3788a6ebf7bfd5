"""Payloads and manifests, for tests that need no registered job."""

from django_backwave.client.arguments.decode import decode_call
from django_backwave.client.arguments.encode import encode_call
from django_backwave.client.arguments.type_tags import parse_payload
from django_backwave.client.jobs import BackWaveTask
from django_backwave.client.keys import parse_key
from django_backwave.management.manifest import jobs
from tests.client.arguments.handlers import show


def task_with_path(where, **options):
    """Return a task with this module path that takes any arguments."""

    def handler(*args, **kwargs): ...

    handler.__module__, _, handler.__qualname__ = where.rpartition(".")
    return BackWaveTask.unchecked(func=handler, job_name=where, **options)


def encode_arguments(where, args, kwargs):
    """Return the payload's text for a plain ``@task``."""
    return encode_call(task_with_path(where), args, kwargs).text


def round_trip(value, task=show, reader=None):
    text = encode_call(task, [], {"value": value}).text
    return decode_call(reader or task, parse_payload(text)).kwargs["value"]


def task_with_types(*types):
    return task_with_path("shop.send", json_only=False, types=types)


def manifest_of(*types):
    entry = jobs._build_entry(task_with_path("shop.send", json_only=False, types=types))
    return jobs.loads(jobs.dumps({"send": entry}))


def manifest_text(key, *, types=(), default=None, **annotations):
    def send(tier, other=default): ...

    send.__annotations__ = annotations
    task = BackWaveTask.unchecked(
        func=send, job_name="send", json_only=False, key=parse_key(key, "key"), types=types
    )
    return jobs.dumps({"send": jobs._build_entry(task)})


def breaking_changes(before, after):
    return jobs.find_breaking_changes(jobs.loads(before), jobs.loads(after))
