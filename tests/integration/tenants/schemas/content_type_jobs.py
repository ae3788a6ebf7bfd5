"""Handlers that read Django's cache of `ContentType`."""

import asyncio
import threading

from asgiref.sync import async_to_sync, sync_to_async
from django.contrib.contenttypes.models import ContentType
from django.db import connection

from django_backwave import job
from tests.app.models import Account
from tests.support.processes import WAIT_TIMEOUT

both_jobs = threading.Barrier(2, timeout=WAIT_TIMEOUT)


def content_type_id():
    return ContentType.objects.get_for_model(Account).pk


@job
def read_id_in_turn(goes_first):
    """Read the id while the other job is active, so that no activation clears the cache in between."""
    both_jobs.wait()
    if not goes_first:
        both_jobs.wait()
    found = content_type_id()
    if goes_first:
        both_jobs.wait()
    both_jobs.wait()
    return found


@job
def read_id():
    return content_type_id()


@job
async def read_id_cached_by_sync_to_async():
    await sync_to_async(content_type_id)()
    return content_type_id()


@job
async def read_id_cached_by_another_task():
    await asyncio.gather(sync_to_async(content_type_id)())
    return content_type_id()


@job
def read_id_in_coroutine_of_sync_handler():
    return async_to_sync(read_id_cached_by_another_task.func)()


@job
async def read_id_after_switch_to_globex():
    await sync_to_async(lambda: connection.set_schema("globex"))()
    return await read_id_cached_by_sync_to_async.func()
