"""Handlers that leave something behind in their thread."""

import asyncio
import threading

from asgiref.sync import sync_to_async

from django_backwave import job
from tests.app.models import Entry

#: Stands for what a library keeps in the thread beside its loop.
local = threading.local()


def leave_a_loop():
    """Do what Playwright's `start()` does: its loop runs in a greenlet of this thread until `stop()`."""
    local.loop = asyncio.new_event_loop()
    local.loop.close()
    asyncio._set_running_loop(local.loop)


def fail_in_a_loop():
    Entry.objects.get_or_create(key="before the loop")
    leave_a_loop()
    raise TimeoutError("no such button")


def query():
    return [Entry.objects.filter(key="none").count(), hasattr(local, "loop")]


@job(name="leaving.leak_in_thread", max_attempts=1)
def leak_in_thread(leaves):
    return fail_in_a_loop() if leaves else query()


@job(name="leaving.leak_in_atomic_job", max_attempts=1, atomic=True)
def leak_in_atomic_job(leaves):
    return fail_in_a_loop() if leaves else query()


@job(name="leaving.leak_in_atomic_block", max_attempts=1, takes_context=True)
def leak_in_atomic_block(context, leaves):
    with context.atomic() as done:
        done.output = fail_in_a_loop() if leaves else query()


@job(name="leaving.leak_in_sync_to_async", max_attempts=1)
async def leak_in_sync_to_async(leaves):
    return await sync_to_async(fail_in_a_loop if leaves else query)()


@job(name="leaving.leak_in_to_thread", max_attempts=1)
async def leak_in_to_thread(leaves):
    return [
        (await asyncio.to_thread(fail_in_a_loop if leaves else query))[0],
        False,
    ]  # a pool keeps its threads
