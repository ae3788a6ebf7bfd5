"""The baseline for enqueues: insert job rows directly with Django's ORM."""

from __future__ import annotations

import uuid
from typing import Any

from django.db import connection

from benchmarks.apps.django_tasks import TASK, prepare
from benchmarks.apps.django_tasks import connect as connect_django
from django_backwave.models import Job

__all__ = ["connect", "enqueue", "enqueue_many", "prepare"]

template_fields: dict[str, Any] = {}


def connect() -> None:
    """Connect, and enqueue one real job whose fields serve as a template."""
    connect_django()
    if Job._meta.db_table in table_names():
        made = Job.objects.get(pk=TASK.enqueue(0).id)
        template_fields.update(
            {field.attname: getattr(made, field.attname) for field in Job._meta.concrete_fields}
        )


def table_names() -> list[str]:
    """Return the tables that exist: before `prepare` there are none."""
    return connection.introspection.table_names()


def build_job_row(number: int) -> Job:
    """Return a row that is not saved."""
    return Job(**template_fields | {"id": uuid.uuid4(), "payload": {"args": [number], "kwargs": {}}})


def enqueue(number: int) -> None:
    """Insert one row."""
    build_job_row(number).save(force_insert=True)


def enqueue_many(numbers: list[int]) -> None:
    """Insert rows as Django's documentation says."""
    Job.objects.bulk_create([build_job_row(number) for number in numbers])
