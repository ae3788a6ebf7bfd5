"""Handlers that tell for which tenant they run."""

import asyncio
import multiprocessing
from contextlib import contextmanager
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import connection, transaction

from django_backwave import GiveUp, job
from django_backwave.base import tenants
from tests.app.models import Account
from tests.integration.tenants.classes import InThreadLocal
from tests.integration.tenants.support import HAS_SCHEMAS, active_tenant
from tests.support.processes import wait_until

seen = []


@job
def report_tenant(*_):
    return active_tenant()


@job(atomic=True)
def report_tenant_atomically():
    return active_tenant()


@job(process=True)
def report_tenant_in_runner():
    return active_tenant()


@job
async def report_tenant_from_coroutine():
    await asyncio.sleep(0)
    on_loop = tenants.current()
    assert await sync_to_async(active_tenant)() == on_loop
    return on_loop


@job
async def report_tenant_from_sync_to_async():
    return await sync_to_async(active_tenant)()


def _active_tenant_on_new_connection():
    try:
        return active_tenant()
    finally:
        connection.close()


@job
async def report_tenant_from_other_thread():
    return await asyncio.to_thread(_active_tenant_on_new_connection)


@job(process=True)
def report_tenant_from_fork():
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply(active_tenant)


@job(takes_context=True, steps=["look"])
def report_tenant_in_step(context):
    return context.step("look", active_tenant, atomic=True)


@job
def report_tenant_once_file_exists(path):
    wait_until(Path(path).exists)
    return active_tenant()


@job(takes_context=True, steps=["part"])
def report_tenants_of_job_and_part(context, path):
    [part] = context.wait_for("part", report_tenant_once_file_exists.using(key="part").enqueue, path)
    return [active_tenant(), part.output]


@job(atomic=True)
def enqueue_after_commit():
    transaction.on_commit(lambda: report_tenant.enqueue(active_tenant()))


@job
def leave_tenant_active():
    if HAS_SCHEMAS:
        connection.set_schema("acme")
    else:
        InThreadLocal.state.tenant = "acme"


@job(process=True)
def leave_tenant_active_in_runner():
    leave_tenant_active.call()


@job
def read_balance(account: Account):
    return account.cents


@job(key="receipt:{number}")
def send_receipt(number: int):
    return active_tenant()


@job(key="search-index", on_conflict="replace", unique_for="pending")
def debounced_echo(text):
    return text


@job(takes_context=True, key="order:{number}", steps=["approved"])
def wait_for_approval(context, number):
    return context.receive("approved", timeout=3600)


@job
def react_to_dead_letter(job_id):
    return active_tenant()


@job(on_dead_letter=react_to_dead_letter)
def give_up():
    raise GiveUp("as always")


def note_tenant_in_backoff(error, result):
    seen.append(active_tenant())
    return 3600


@job(backoff=note_tenant_in_backoff)
def fail_with_backoff_function():
    raise ValueError


@contextmanager
def note_tenant_in_hook(context):
    yield
    seen.append(active_tenant())
