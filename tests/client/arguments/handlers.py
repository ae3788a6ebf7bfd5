"""Jobs that say what they got."""

from __future__ import annotations

from contextlib import contextmanager
from datetime import date, timedelta
from typing import Any

from django_backwave import Limit, job
from django_backwave.models import Job
from tests.app.models import Entry
from tests.client.arguments.classes import (
    Access,
    Address,
    Box,
    Checked,
    Colour,
    Customer,
    Days,
    Level,
    Parcel,
    Point,
    Price,
    Settings,
    Status,
)

type Known = Colour | Access | Parcel | Box | Price | Customer | Days | Checked


@job
def show(value: Known | Any = None, *more: Status | Level | Point | bytes, **named: Any):
    return repr(value)


@job(types=[Status, Level, Point, Settings, bytes])
def show_named(value):
    return repr(value)


@job
async def show_later(value: Any):
    return repr(value)


@job(process=True)
def show_in_process(value: Known | Any):
    return repr(value)


@job(atomic=True, takes_context=True, retry_on=OSError)
def rename(context, entry: Entry, to: Address):
    entry.value = to.street
    entry.save()
    return context.task_result.args


@job(key="receipt:{order.pk}:{due}:{{x.pk}}", on_conflict="replace")
def receipt(order, due: date | Colour, note: Any = None):
    return repr(note)


def key_of(order, to):
    return f"{order.pk}:{to.street}"


@job(key=key_of)
def deliver(order, to: Address): ...


@job(limit=Limit("typed-tenants", at_once=1, each="{tenant}"))
def limited(tenant: Colour | Any, other: Any = None):
    return Job.objects.get(name=limited.job_name).lane


@job(turns="tenant:{tenant.pk}")
def in_turns(tenant: Entry):
    return [tenant.key, Job.objects.get(name=in_turns.job_name).lane]


def wait_for(exception, task_result):
    return timedelta(*task_result.args[1]["$timedelta"])


@job(backoff=wait_for)
def flaky(entry: Entry, wait):
    if entry.value == "old":
        raise OSError
    return entry.value


@contextmanager
def renaming(context):
    """An AROUND hook that changes the rows."""
    Entry.objects.update(key="in the hook")
    yield
