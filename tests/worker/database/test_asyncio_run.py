"""A sync handler's queries under ``asyncio.run()`` get a session of their own job."""

import asyncio
import threading

import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.db import connection, connections

from django_backwave.core.outcome import Succeeded
from django_backwave.worker.database import slot_connections
from tests.app.models import Entry
from tests.support.processes import WAIT_TIMEOUT
from tests.worker.database.support import needs_reset
from tests.worker.database_servers import query_column

pytestmark = pytest.mark.django_db(transaction=True)


def run_in_own_loop(function, *args):
    return asyncio.run(sync_to_async(function)(*args))


def test_session_does_not_reach_the_next_job(handler_thread):
    for _ in range(3):  # in the same session, the table would exist already
        handler_thread.run(
            lambda: run_in_own_loop(query_column, "default", "CREATE TEMPORARY TABLE t (n int)")
        )


@pytest.mark.only_on("postgres", "mysql")
@needs_reset
def test_ended_session_fails_one_job_at_most(handler_thread):
    def count():
        return asyncio.run(Entry.objects.acount())

    connection.ensure_connection()
    handler_thread.run(count)
    [spare] = slot_connections._state.idle
    if connection.vendor == "postgresql":
        query_column("default", f"SELECT pg_terminate_backend({spare.raw.info.backend_pid}, 60000)")
    else:
        query_column("default", f"KILL {spare.raw.thread_id()}")

    outcomes = [handler_thread.outcome(count) for _ in range(4)]

    assert [type(each) for each in outcomes[1:]] == [Succeeded] * 3


def test_async_to_sync_still_queries_in_the_handlers_thread(handler_thread):
    async def find_thread():
        return await sync_to_async(threading.get_ident)()

    def handler():
        assert async_to_sync(find_thread)() == threading.get_ident()

    handler_thread.run(handler)


@pytest.mark.only_on("postgres", "mysql")
def test_handlers_own_thread_sensitive_contexts_do_not_share_a_transaction(handler_thread):
    async def write_during_another_transaction():
        has_begun, has_written = asyncio.Event(), asyncio.Event()

        async def roll_back():
            async with ThreadSensitiveContext():
                await sync_to_async(query_column)("default", "BEGIN")
                has_begun.set()
                await has_written.wait()
                await sync_to_async(query_column)("default", "ROLLBACK")
                await sync_to_async(connections.close_all)()

        async def write():
            async with ThreadSensitiveContext():
                await has_begun.wait()
                await Entry.objects.acreate(key="kept")
                has_written.set()
                await sync_to_async(connections.close_all)()

        await asyncio.gather(roll_back(), write())

    handler_thread.run(lambda: asyncio.run(write_during_another_transaction()))

    assert Entry.objects.filter(key="kept").exists()


def test_call_that_is_left_running_delays_neither_its_job_nor_the_next(handler_thread):
    has_started, may_return = threading.Event(), threading.Event()

    def block():
        has_started.set()
        may_return.wait(2 * WAIT_TIMEOUT)

    async def abandon_call():
        call = asyncio.ensure_future(sync_to_async(block)())
        await asyncio.to_thread(has_started.wait, WAIT_TIMEOUT)
        call.cancel()

    try:
        handler_thread.run(lambda: asyncio.run(abandon_call()))
        handler_thread.run(lambda: asyncio.run(Entry.objects.acount()))
    finally:
        may_return.set()


def test_nested_event_loop_fails_instead_of_hanging(handler_thread):
    outcome = handler_thread.outcome(lambda: run_in_own_loop(run_in_own_loop, threading.get_ident))

    assert "would deadlock" in outcome.error.message
