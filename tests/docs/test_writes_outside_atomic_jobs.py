"""What `failures.md` says of an atomic job's writes through a second connection."""

import asyncio
import contextvars
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from asgiref.sync import async_to_sync
from django.db import connections

from django_backwave import job
from django_backwave.exceptions import NotAtomic
from django_backwave.testing import run_jobs
from tests.app.models import Entry

# On SQLite, the job's transaction would block every other writer.
pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres")]


async def create_entry():
    await Entry.objects.acreate(key="receipt", value="sent")


def create_entry_and_disconnect():
    try:
        Entry.objects.create(key="receipt", value="sent")
    finally:
        connections.close_all()


@job(atomic=True)
def write_through_async_to_sync():
    async_to_sync(create_entry)()
    raise ValueError("declined")


@job(atomic=True)
def write_under_asyncio_run():
    with suppress(NotAtomic):
        asyncio.run(create_entry())


@job(atomic=True)
def write_in_a_thread(has_context):
    context = contextvars.copy_context() if has_context else contextvars.Context()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(context.run, create_entry_and_disconnect).result()
    raise ValueError("declined")


def test_a_write_through_async_to_sync_is_rolled_back_with_the_job():
    write_through_async_to_sync.enqueue()

    with pytest.raises(ValueError, match="declined"):
        run_jobs()

    assert not Entry.objects.exists()


def test_a_write_under_asyncio_run_fails_the_attempt_even_if_caught():
    write_under_asyncio_run.enqueue()

    with pytest.raises(NotAtomic):
        run_jobs()

    assert not Entry.objects.exists()


def test_a_write_in_a_plain_thread_outlasts_the_rollback():
    write_in_a_thread.enqueue(has_context=False)

    with pytest.raises(ValueError, match="declined"):
        run_jobs()

    assert Entry.objects.exists()


def test_a_write_in_a_thread_with_the_handlers_context_is_refused():
    write_in_a_thread.enqueue(has_context=True)

    with pytest.raises(NotAtomic):
        run_jobs()

    assert not Entry.objects.exists()
