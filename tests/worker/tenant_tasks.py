"""Tasks whose tenant is activated by a receiver of `task_started`, and deactivated by one of `task_finished`.

Each takes a folder for its journal, and its tenant. Some tenants' names make a receiver misbehave.
"""

import asyncio
import contextvars
import os
import sys
import threading
from pathlib import Path

from asgiref.local import Local
from asgiref.sync import sync_to_async
from django.db import transaction
from django.dispatch import receiver
from django.tasks import task
from django.tasks.signals import task_finished, task_started

from django_backwave import Snooze, job
from django_backwave.client.jobs import BackWaveTask
from django_backwave.store.settle.atomic import sqlite_writer_lock
from tests.app.models import Entry
from tests.support.processes import append_line, wait_until

in_thread, in_asgiref, in_context = threading.local(), Local(), contextvars.ContextVar("tenant", default=None)
tokens = {}


def active_tenants():
    return [getattr(in_thread, "tenant", None), getattr(in_asgiref, "tenant", None), in_context.get()]


@receiver(task_started)
def activate_tenant(task_result, **_):
    folder, tenant = task_result.args
    if tenant is None:
        return
    in_thread.tenant = in_asgiref.tenant = tenant
    tokens[task_result.id] = in_context.set(tenant)
    append_line(f"{folder}/journal", f"activated {tenant}")
    match tenant:
        case "start raises":
            raise LookupError("no such tenant")
        case "start exits":
            sys.exit(1)
        case "start hangs":
            wait_until(Path(folder, "go").exists)
        case "start writes":
            Entry.objects.create(key="by the receiver")


@receiver(task_finished)
def deactivate_tenant(task_result, **_):
    folder, tenant = task_result.args
    if tenant == "left behind":
        in_thread.tenant = in_asgiref.tenant = tenant
        return
    if tenant == "finish raises":
        raise LookupError("no such tenant")
    if tenant == "finish hangs":
        append_line(f"{folder}/journal", "finish hangs")
        wait_until(Path(folder, "go").exists)
    if tenant == "start writes":
        Entry.objects.get(key="by the receiver")
    if tenant is not None:
        in_context.reset(tokens.pop(task_result.id))
        del in_thread.tenant, in_asgiref.tenant
        stored = task_result.task.get_result(task_result.id).status
        append_line(f"{folder}/journal", f"deactivated {tenant}: {task_result.status}, stored as {stored}")


match os.environ.get("BACKWAVE_TEST_RECEIVERS"):
    case "started":
        task_finished.disconnect(deactivate_tenant)
    case "finished":
        task_started.disconnect(activate_tenant)


@task
def report_tenants(folder, tenant):
    append_line(f"{folder}/journal", f"ran {tenant}")
    return active_tenants()


@task
async def report_tenants_async(folder, tenant):
    append_line(f"{folder}/journal", f"ran {tenant}")
    return [(await sync_to_async(active_tenants)())[0], *active_tenants()[1:]]


@job
def report_tenants_as_job(folder, tenant):
    return active_tenants()


@task
def fail(folder, tenant):
    raise ValueError("no stock")


@task
async def fail_async(folder, tenant):
    raise ValueError("no stock")


@task
def snooze(folder, tenant):
    raise Snooze(3600)


@task
def wait_for_go_file(folder, tenant):
    append_line(f"{folder}/waiting", str(tenant))
    wait_until(Path(folder, "go").exists)
    return active_tenants()


@task
async def wait_for_go_file_async(folder, tenant):
    await asyncio.to_thread(wait_for_go_file.func, folder, tenant)


@task
def keep_atomic_jobs_waiting(folder, tenant):
    with sqlite_writer_lock("default", waits=lambda: None):
        wait_for_go_file.func(folder, tenant)


@task
async def cancel_all_asyncio_tasks(folder, tenant):
    for each in asyncio.all_tasks() - {asyncio.current_task()}:
        each.cancel()


def write_and_fail(folder, tenant):
    Entry.objects.create(key="by the task")
    raise ValueError("no stock")


def write_atomically(folder, tenant):
    return [*active_tenants(), transaction.get_connection().in_atomic_block]


# Some workers import this module under Django's own backend, where @task takes no further options.
write_and_fail = BackWaveTask(func=write_and_fail, atomic=True)
write_atomically = BackWaveTask(func=write_atomically, atomic=True)
