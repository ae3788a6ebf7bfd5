"""What can be found out afterwards: about Django's own transaction, and about a cancelled coroutine."""

import asyncio
import threading

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction

from django_backwave import aenqueue_many, enqueue_many
from django_backwave.client import hooks
from django_backwave.models import Job
from django_backwave.store.enqueue import enqueue
from tests.api.handlers import echo
from tests.support.processes import WAIT_TIMEOUT

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.repeat_on("postgres")]

WAYS = {
    "plain": lambda: echo.enqueue(1),
    "many": lambda: enqueue_many(echo, [((1,), {}), ((2,), {})])[1],
    "new key": lambda: echo.using(key="new").enqueue(1),
    "replace": lambda: echo.using(key="old", on_conflict="replace").enqueue(1),
    "prepared": lambda: echo.using(key="old").prepare(1).enqueue(),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("commits", [True, False])
def test_receipt_is_confirmed_only_if_transaction_atomic_commits(way, commits):
    echo.using(key="old").enqueue(0)
    with transaction.atomic():
        receipt = WAYS[way]().receipt
        assert receipt.confirmed == "in_transaction"
        transaction.set_rollback(not commits)

    assert receipt.confirmed.startswith("committed" if commits else "in_transaction")


def cancel_coroutine_during_call(monkeypatch, module, name, call):
    """Cancel a coroutine while its thread is in this function; return the error once the thread is done."""
    reached, go, real = threading.Event(), threading.Event(), getattr(module, name)

    def held(*args, **kwargs):
        reached.set()
        assert go.wait(WAIT_TIMEOUT)
        return real(*args, **kwargs)

    async def cancel():
        task = asyncio.create_task(call())
        assert await asyncio.to_thread(reached.wait, WAIT_TIMEOUT)
        task.cancel()
        with pytest.raises(asyncio.CancelledError) as caught:
            await task
        go.set()
        return caught.value

    monkeypatch.setattr(module, name, held)
    return async_to_sync(cancel)()


@pytest.mark.parametrize(
    ("insert", "call", "count"),
    [
        ("insert_one", lambda: echo.aenqueue(1), 1),
        ("insert_many", lambda: aenqueue_many(echo, [((1,), {}), ((2,), {})]), 2),
    ],
)
def test_aenqueue_cancelled_during_the_insert_can_be_resolved(monkeypatch, insert, call, count):
    error = cancel_coroutine_during_call(monkeypatch, enqueue, insert, call)

    assert (error.code, error.disposition) == ("cancelled_after_send", "unknown")
    assert [each.resolve() for each in error.prepared] == ["applied"] * count
    assert {each.enqueue().id for each in error.prepared} == {str(job.pk) for job in Job.objects.all()}


def test_aenqueue_cancelled_before_the_insert_enqueues_nothing(monkeypatch):
    error = cancel_coroutine_during_call(monkeypatch, hooks, "headers_for", lambda: echo.aenqueue(1))

    assert (error.code, error.disposition, error.prepared) == (
        "cancelled_before_send",
        "known_not_applied",
        [],
    )
    assert not Job.objects.exists()
