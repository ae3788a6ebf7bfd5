"""Handlers of each kind that keep their connection for a moment, and a schedule."""

import asyncio
import time
from datetime import timedelta
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import OperationalError, connection

from django_backwave import job, schedule
from tests.app.models import Entry
from tests.support.processes import append_line
from tests.worker.database_servers import query_column


def _write_entry_and_sleep(journal, key):
    append_line(journal, key)  # before the first query, so that a second start would show
    Entry.objects.create(key=key)
    time.sleep(0.05)


@job(name="write_in_thread", max_attempts=1)
def write_in_thread(journal, key):
    _write_entry_and_sleep(journal, key)


@job(name="write_atomically", atomic=True, max_attempts=1)
def write_atomically(journal, key):
    _write_entry_and_sleep(journal, key)


@job(name="write_async", max_attempts=1)
async def write_async(journal, key):
    await sync_to_async(_write_entry_and_sleep)(journal, key)


@job(name="write_in_runner", process=True, max_attempts=1)
def write_in_runner(journal, key):
    _write_entry_and_sleep(journal, key)


@job(name="count_entries", max_attempts=1)
def count_entries():
    return Entry.objects.count()


schedule(count_entries, timedelta(seconds=1))


@job(name="query_legacy_database", max_attempts=1)
def query_legacy_database():
    try:
        return query_column("legacy", "SELECT 1")
    except OperationalError:
        return "refused"


@job(name="query_legacy_database_then_block", max_attempts=1)
def query_legacy_database_then_block(folder):
    query_column("legacy", "SELECT 1")
    _block_until_go_file(folder)


@job(name="block_then_query_legacy_database", max_attempts=1)
def block_then_query_legacy_database(folder):
    _block_until_go_file(folder)
    query_column("legacy", "SELECT 1")


def _block_until_go_file(folder):
    append_line(f"{folder}/journal", "started")
    while not Path(folder, "go").exists():
        time.sleep(0.01)


async def _count_entries_async():
    return await Entry.objects.acount()


@job(name="count_in_own_event_loop", max_attempts=1)
def count_in_own_event_loop():
    return asyncio.run(_count_entries_async())


@job(name="count_in_once_block", takes_context=True, max_attempts=1)
async def count_in_once_block(context):
    async with context.once("count"):
        return await asyncio.to_thread(Entry.objects.count)


@job(name="report_session_ids", max_attempts=1)
def report_session_ids(folder):
    """Return the session's id before and after a wait under asyncio.run()."""
    who = "SELECT pg_backend_pid()" if connection.vendor == "postgresql" else "SELECT CONNECTION_ID()"

    async def twice():
        before = await sync_to_async(query_column)("default", who)
        append_line(f"{folder}/journal", "asked")
        while not Path(folder, "go").exists():
            await asyncio.sleep(0.01)
        return [before, await sync_to_async(query_column)("default", who)]

    return asyncio.run(twice())


def _count_then_hang_if_told(journal, hangs, context):
    append_line(journal, "started")
    count = Entry.objects.count()
    while hangs:
        time.sleep(0.01)
        context.raise_if_stopped()
    return count


@job(name="count_in_thread", takes_context=True)
def count_in_thread(context, journal, hangs):
    return _count_then_hang_if_told(journal, hangs, context)


@job(name="count_in_runner", takes_context=True, process=True)
def count_in_runner(context, journal, hangs):
    return _count_then_hang_if_told(journal, hangs, context)


@job(name="count_async", takes_context=True)
async def count_async(context, journal, hangs):
    return await sync_to_async(_count_then_hang_if_told)(journal, hangs, context)
