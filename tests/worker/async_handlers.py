"""Async handlers of the worker tests. The files that they wait for and write to are arguments."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import connection, transaction

from django_backwave import JobContext, job
from tests.app.models import Entry
from tests.support.processes import append_line, wait_until


@job
async def add(a: int, b: int) -> int:
    await asyncio.sleep(0)
    return a + b


@job(takes_context=True)
async def wait_for_go_file(context: JobContext, folder: str) -> str:
    """Wait for the file `go`; say in the journal if the wait is cancelled."""
    append_line(f"{folder}/journal", f"started {context.attempt}")
    try:
        while not Path(f"{folder}/go").exists():
            await asyncio.sleep(0.02)
    except asyncio.CancelledError:
        append_line(f"{folder}/journal", "cancelled")
        raise
    return f"{folder} is done"


@job(takes_context=True)
async def wait_for_go_file_in_thread(context: JobContext, folder: str) -> None:
    """Wait for the file `go` in the slot's own thread, which no cancellation reaches."""
    append_line(f"{folder}/journal", f"started {context.attempt}")
    try:
        await sync_to_async(wait_until)(Path(f"{folder}/go").exists)
    except asyncio.CancelledError:
        append_line(f"{folder}/journal", "cancelled")
        raise


@job
async def leave_task_running(folder: str) -> None:
    """Leave a task behind that ends only when it is cancelled."""
    began = asyncio.Event()

    async def child() -> None:
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            append_line(f"{folder}/journal", "child ended")

    left = asyncio.create_task(child())
    await began.wait()
    append_line(f"{folder}/journal", f"child left {not left.done()}")


class SharedAsyncClient:
    """Answers in a task of its own, as clients of brokers do, and is shared by all handlers."""

    shared: SharedAsyncClient | None = None

    @classmethod
    async def connect(cls) -> SharedAsyncClient:
        client = cls()
        client._questions = asyncio.Queue()
        client._task = asyncio.create_task(client._serve())
        return client

    async def ask(self) -> str:
        answer = asyncio.get_running_loop().create_future()
        await self._questions.put(answer)
        return await answer

    async def _serve(self) -> None:
        while True:
            (await self._questions.get()).set_result("answered")


@job
async def ask_shared_client() -> str:
    """Connect a client for this handler and those to come, and ask it."""
    if SharedAsyncClient.shared is None:
        connecting = asyncio.create_task(SharedAsyncClient.connect(), context=contextvars.Context())
        SharedAsyncClient.shared = await connecting
    return await SharedAsyncClient.shared.ask()


@job
async def raise_system_exit_in_task() -> str:
    """Let a task of one's own raise SystemExit."""

    async def child() -> None:
        raise SystemExit(3)

    task = asyncio.create_task(child())
    await asyncio.sleep(0.05)
    with contextlib.suppress(BaseException):
        await task
    return "alive"


@job
async def write_in_transaction(folder: str, key: str) -> None:
    """Write an entry in a transaction that stays open until the file `go` is there, then roll it back."""

    def work() -> None:
        with transaction.atomic():
            Entry.objects.create(key=key, value="")
            append_line(f"{folder}/journal", "started 1")
            wait_until(Path(f"{folder}/go").exists)
            transaction.set_rollback(True)

    await sync_to_async(work)()


@job
async def write_entry(folder: str, key: str) -> None:
    """Write an entry by itself."""
    await Entry.objects.acreate(key=key, value="")
    append_line(f"{folder}/journal", f"wrote {key}")


@job(max_attempts=1)
async def leave_transaction_open(key: str) -> None:
    """Begin what one does not end."""

    def work() -> None:
        connection.set_autocommit(False)
        Entry.objects.create(key=key, value="")

    await sync_to_async(work)()


@job(max_attempts=1)
async def fail() -> None:
    raise ValueError("it cannot be done")


@job(takes_context=True)
async def break_the_slot(context: JobContext, folder: str) -> None:
    """Wait for the file `go`, then break what the worker does after a handler."""
    from django_backwave.worker.database.reset import ConnectionReset

    append_line(f"{folder}/journal", f"started {context.attempt}")
    await sync_to_async(wait_until)(Path(f"{folder}/go").exists)
    ConnectionReset.after_job = None  # type: ignore[method-assign, assignment]


@job(takes_context=True)
async def charge_in_thread(context: JobContext, folder: str) -> None:
    """Wait for the file `go` in a thread of the loop's own, and charge."""
    append_line(f"{folder}/journal", f"started {context.attempt}")

    def charge() -> None:
        wait_until(Path(f"{folder}/go").exists)
        append_line(f"{folder}/journal", f"charged {context.attempt}")

    await asyncio.to_thread(charge)


@job
async def clean_up_slowly(folder: str) -> None:
    """Wait to be cancelled, and then take a while to leave."""
    append_line(f"{folder}/journal", "started 1")
    try:
        await asyncio.Event().wait()
    finally:
        for _ in range(15):  # longer than two heartbeats
            await asyncio.sleep(0.2)
        append_line(f"{folder}/journal", "cleaned up")


@job(max_attempts=1)
async def cancel_all_other_tasks() -> str:
    """Cancel every other task of the loop."""
    for task in asyncio.all_tasks():
        if task is not asyncio.current_task():
            task.cancel()
    await asyncio.sleep(0.05)
    return "alive"


class CardRefusedError(Exception):
    """An exception that takes no attributes, as a frozen dataclass does."""

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(name)


@job(max_attempts=1)
async def raise_frozen_error() -> None:
    raise CardRefusedError("no money")


@job
async def fail_in_the_clean_up() -> None:
    """Wait in a group of tasks, of which one fails when it is cancelled."""

    async def child() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            raise ValueError("the cleanup failed")

    async with asyncio.TaskGroup() as group:
        group.create_task(child())


@job
async def read_file_on_the_loop(path: str) -> str:
    """Block the event loop, for as long as nobody writes to this named pipe."""
    return Path(path).read_text()
