"""Waiting for one generation: what ends it, what does not, and when it is refused; on a clock of numbers."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import OperationalError, connections, transaction

from django_backwave import JobHandle, JobState
from django_backwave.base.ids import new_id
from django_backwave.client import waits as waiting
from django_backwave.client.waits import WaitClock
from django_backwave.core import wait_polling as patience
from django_backwave.core.outcome import Succeeded, Unroutable
from django_backwave.exceptions import (
    BackWaveError,
    CannotWait,
    JobCancelled,
    JobFailed,
    JobPruned,
    SchemaMismatch,
    WaitError,
    WaitTimeout,
)
from django_backwave.models import Job, Key
from django_backwave.store import result_waits as awaited
from django_backwave.store.database.clock import add_seconds, read
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.maintenance.retention import prune
from django_backwave.testing import run_jobs
from tests.api import handlers
from tests.app.jobs import add
from tests.support.factories import FAILED, WORKER, claim, make_report, second_connection, settle_reports
from tests.support.processes import WAIT_TIMEOUT

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres")]


class FakeWaitEnvironment:
    """The waiting process's own clock, and what happens in the database while it sleeps."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.slept: list[float] = []
        self.shell = WaitClock(lambda: self.now, self.sleep, self.asleep, lambda: 0.0)
        self._plans: list[tuple[float, Callable[[], object]]] = []

    def at(self, seconds: float, event: Callable[[], object]) -> None:
        """Let something happen so many seconds after the beginning."""
        self._plans.append((1000.0 + seconds, event))

    def sleep(self, seconds: float) -> None:
        self.slept.append(seconds)
        self.now += seconds
        due = [plan for plan in self._plans if plan[0] <= self.now]
        for plan in due:
            self._plans.remove(plan)
            plan[1]()

    async def asleep(self, seconds: float) -> None:
        await sync_to_async(self.sleep)(seconds)


#: Both ways to wait; `wait(handle, timeout, world)` does either.
def in_a_thread(handle: JobHandle, timeout: Any, world: FakeWaitEnvironment) -> Any:
    return waiting.wait(handle, timeout, shell=world.shell)


def in_a_coroutine(handle: JobHandle, timeout: Any, world: FakeWaitEnvironment) -> Any:
    return async_to_sync(waiting.await_)(handle, timeout, shell=world.shell)


@pytest.fixture(params=[in_a_thread, in_a_coroutine], ids=["wait", "await_"])
def wait(request):
    return request.param


def run_next_attempt(outcome=None, *, later: float = 0.0, queue: str = "mail"):
    """Claim the next job of a queue, and end that attempt, unless it is to go on."""
    now = add_seconds(read("default"), later)
    [taken] = claim(queue, 1, worker=WORKER, lease=60.0, using="default", now=now)
    if outcome is not None:
        settle_reports(make_report(taken, outcome), now=now)
    return taken


class TestWaitOutcomes:
    def test_wait_returns_the_output_when_the_job_succeeds(self, wait):
        world, job = FakeWaitEnvironment(), handlers.send_receipt.enqueue(7)
        world.at(3, lambda: run_next_attempt(Succeeded('{"sent":7}')))
        assert wait(job.handle, 60, world) == {"sent": 7}
        assert 3 <= world.now - 1000 <= 4

    def test_wait_returns_without_sleeping_if_the_job_already_succeeded(self, wait):
        world, job = FakeWaitEnvironment(), handlers.send_receipt.enqueue(7)
        run_next_attempt(Succeeded("null"))
        assert wait(job.handle, 0, world) is None
        assert world.slept == []

    def test_wait_continues_through_a_retried_failure(self, wait):
        world, job = FakeWaitEnvironment(), handlers.send_receipt.using(max_attempts=3).enqueue(7)
        world.at(1, lambda: run_next_attempt(FAILED))
        world.at(5, lambda: run_next_attempt(Succeeded("42"), later=1000))
        assert wait(job.handle, 60, world) == 42
        assert world.now - 1000 >= 5

    def test_wait_continues_through_an_expired_lease(self, wait):
        world, job = FakeWaitEnvironment(), handlers.send_receipt.enqueue(7)
        world.at(1, run_next_attempt)
        world.at(
            2, lambda: expire(jitter=lambda: 0.0, using="default", now=add_seconds(read("default"), 1000))
        )
        world.at(5, lambda: run_next_attempt(Succeeded("42"), later=2000))
        assert wait(job.handle, 60, world) == 42

    def test_wait_raises_job_failed_when_the_job_is_dead_lettered(self, wait):
        world, job = FakeWaitEnvironment(), handlers.send_receipt.using(max_attempts=1).enqueue(7)
        world.at(1, lambda: run_next_attempt(FAILED))
        with pytest.raises(JobFailed, match="is dead-lettered: ValueError: no stock") as caught:
            wait(job.handle, 60, world)
        result = caught.value.result
        assert (result.state, result.cause) == (JobState.DEAD_LETTERED, "ValueError: no stock")
        assert [error.exception_class for error in result.errors] == [ValueError]
        assert caught.value.handle == job.handle

    def test_wait_raises_job_failed_when_the_job_is_quarantined(self, wait):
        world, job = FakeWaitEnvironment(), handlers.send_receipt.enqueue(7)
        world.at(1, lambda: run_next_attempt(Unroutable("who is that?")))
        world.at(2, lambda: run_next_attempt(Unroutable("who is that?"), later=10_000))
        with pytest.raises(JobFailed, match=r"is quarantined: .*who is that") as caught:
            wait(job.handle, 60, world)
        assert caught.value.result.state is JobState.QUARANTINED

    def test_wait_raises_job_cancelled_when_the_job_is_cancelled(self, wait):
        world, job = FakeWaitEnvironment(), handlers.send_receipt.enqueue(7)
        world.at(1, job.cancel)
        with pytest.raises(JobCancelled, match="is cancelled: ") as caught:
            wait(job.handle, 60, world)
        assert caught.value.result.state is JobState.CANCELLED

    def test_wait_raises_job_pruned_when_a_job_without_a_key_is_deleted(self, wait):
        world, job = FakeWaitEnvironment(), handlers.send_receipt.enqueue(7)
        world.at(1, Job.objects.all().delete)
        with pytest.raises(JobPruned, match="was pruned, or its enqueue was rolled back") as caught:
            wait(job.handle, 60, world)
        assert (caught.value.latest, caught.value.settled_as) == (None, None)

    def test_wait_raises_job_pruned_if_the_job_is_deleted_between_two_reads(self, wait, monkeypatch):
        """Its state was read, and its row is gone when the rest is to be read."""
        job = handlers.send_receipt.enqueue(7)
        Job.objects.all().delete()
        monkeypatch.setattr(awaited, "read_state", lambda *_, **__: JobState.SUCCEEDED)
        with pytest.raises(JobPruned):
            wait(job.handle, 60, FakeWaitEnvironment())

    def test_wait_continues_if_the_job_is_requeued_between_two_reads(self, wait, monkeypatch):
        """A requeue came in between: the wait goes on."""
        world, job = FakeWaitEnvironment(), handlers.send_receipt.enqueue(7)
        seen = iter([JobState.CANCELLED])
        real = awaited.read_state
        monkeypatch.setattr(awaited, "read_state", lambda *a, **k: next(seen, None) or real(*a, **k))
        world.at(1, lambda: run_next_attempt(Succeeded("42")))
        assert wait(job.handle, 60, world) == 42

    def test_wait_raises_job_pruned_for_an_unknown_id(self, wait):
        with pytest.raises(JobPruned):
            wait(JobHandle(id=str(new_id()), queue="mail", name="shop.send"), 60, FakeWaitEnvironment())

    def test_wait_raises_wait_timeout_and_leaves_the_job_running(self, wait):
        world, job = FakeWaitEnvironment(), handlers.send_receipt.enqueue(7)
        world.at(1, run_next_attempt)
        with pytest.raises(WaitTimeout, match=r"not ended within 2\.5 seconds: it was running") as caught:
            wait(job.handle, timedelta(seconds=2.5), world)
        assert world.now - 1000 == pytest.approx(2.5)
        assert (caught.value.handle, caught.value.state) == (job.handle, JobState.RUNNING)
        assert isinstance(caught.value, TimeoutError)
        assert Job.objects.get().job_state is JobState.RUNNING

    def test_wait_returns_the_output_of_a_job_that_ends_exactly_at_the_timeout(self, wait):
        world, job = FakeWaitEnvironment(), handlers.send_receipt.enqueue(7)
        world.at(2.0, lambda: run_next_attempt(Succeeded("42")))
        assert wait(job.handle, 2.0, world) == 42


class TestGenerations:
    """A handle never answers with another generation's output."""

    TASK = handlers.send_receipt.using(key="receipt:7", on_conflict="new_generation")

    def two(self) -> tuple[JobHandle, JobHandle]:
        first = self.TASK.enqueue(7)
        run_next_attempt(Succeeded('"the first"'))
        second = self.TASK.enqueue(7)
        run_next_attempt(Succeeded('"the second"'))
        return first.handle, second.handle

    def test_each_handle_has_its_own_output(self, wait):
        first, second = self.two()
        assert wait(first, 60, FakeWaitEnvironment()) == "the first"
        assert wait(second, 60, FakeWaitEnvironment()) == "the second"

    def test_wait_for_an_unfinished_generation_ignores_a_finished_newer_one(self, wait):
        """Sent back by hand, generation 1 is unfinished again; what 2 returned is not its output."""
        first, _ = self.two()
        Job.objects.filter(generation=1).update(state=JobState.READY.value, finished_at=None)
        with pytest.raises(WaitTimeout, match="generation 1 has not ended"):
            wait(first, 5, FakeWaitEnvironment())

    def test_job_pruned_has_a_handle_to_the_latest_generation(self, wait):
        first, second = self.two()
        Job.objects.filter(generation=1).delete()
        with pytest.raises(JobPruned, match=f"latest generation of its key is 2: job {second.id}") as caught:
            wait(first, 60, FakeWaitEnvironment())
        latest = caught.value.latest
        assert latest == second
        assert (latest.generation, latest.key, latest.queue) == (2, "receipt:7", "mail")
        assert caught.value.settled_as is None
        assert wait(latest, 60, FakeWaitEnvironment()) == "the second"

    def test_job_pruned_has_settled_as_only_for_the_latest_generation(self, wait):
        first, second = self.two()
        prune(keep_done=1.0, keep_dead=1.0, using="default", now=add_seconds(read("default"), 100))
        with pytest.raises(JobPruned) as caught:
            wait(second, 60, FakeWaitEnvironment())
        assert (caught.value.latest, caught.value.settled_as) == (second, JobState.SUCCEEDED)
        with pytest.raises(JobPruned) as caught:
            wait(first, 60, FakeWaitEnvironment())
        assert (caught.value.latest, caught.value.settled_as) == (second, None)

    def test_job_pruned_has_no_latest_handle_once_the_key_is_deleted(self, wait):
        first, _ = self.two()
        Job.objects.all().delete()
        Key.objects.all().delete()
        with pytest.raises(JobPruned) as caught:
            wait(first, 60, FakeWaitEnvironment())
        assert caught.value.latest is None

    def test_wait_raises_job_pruned_for_a_rolled_back_enqueue(self, wait):
        """The handle of a generation that never was says so, and that the key leads to an older one."""
        self.two()
        with transaction.atomic():
            third = self.TASK.enqueue(7)
            transaction.set_rollback(True)
        with pytest.raises(JobPruned, match="its enqueue was rolled back") as caught:
            wait(third.handle, 60, FakeWaitEnvironment())
        assert caught.value.latest.generation == 2

    def test_wait_raises_schema_mismatch_for_another_schema(self, wait):
        first, _ = self.two()
        Job.objects.filter(generation=1).update(schema="receipt/2")
        with pytest.raises(SchemaMismatch):
            wait(first, 60, FakeWaitEnvironment())


class TestPace:
    def test_poll_interval_doubles_up_to_one_second(self, wait):
        world, job = FakeWaitEnvironment(), handlers.send_receipt.enqueue(7)
        with pytest.raises(WaitTimeout):
            wait(job.handle, 5, world)
        assert world.slept[:3] == [0.005, 0.01, 0.02]
        assert max(world.slept) == 1.0
        assert len(world.slept) < 15

    def test_each_poll_runs_one_query(self, django_assert_max_num_queries):
        world, job = FakeWaitEnvironment(), handlers.send_receipt.enqueue(7)
        with django_assert_max_num_queries(15) as queries, pytest.raises(WaitTimeout):
            waiting.wait(job.handle, 5, shell=world.shell)
        assert len(queries) == len(world.slept) + 1

    @pytest.mark.parametrize("timeout", [-1, True, "5", float("nan"), float("inf"), timedelta(-1), [1]])
    def test_invalid_timeout_raises_value_error(self, timeout, wait):
        with pytest.raises(ValueError, match="timeout must be seconds from 0"):
            wait(handlers.send_receipt.enqueue(7).handle, timeout, FakeWaitEnvironment())


class TestRefused:
    def test_wait_in_the_enqueuing_transaction_raises_cannot_wait(self, wait):
        with transaction.atomic():
            job = handlers.send_receipt.enqueue(7)
            with pytest.raises(CannotWait, match="cannot start before it commits") as caught:
                wait(job.handle, 5, FakeWaitEnvironment())
        assert not isinstance(caught.value, WaitError)

    def test_wait_in_a_transaction_raises_cannot_wait_even_for_a_finished_job(self, wait):
        """So that it does not depend on who is quicker."""
        job = handlers.send_receipt.enqueue(7)
        run_next_attempt(Succeeded("null"))
        with transaction.atomic(), pytest.raises(CannotWait, match="ATOMIC_REQUESTS"):
            wait(job.handle, 5, FakeWaitEnvironment())

    @pytest.mark.django_db(databases=["default", "other"])
    def test_wait_is_allowed_in_a_transaction_on_another_database(self, wait):
        job = handlers.send_receipt.enqueue(7)
        run_next_attempt(Succeeded("42"))
        with transaction.atomic(using="other"):
            assert wait(job.handle, 5, FakeWaitEnvironment()) == 42

    def test_wait_without_a_timeout_in_a_test_transaction_raises_cannot_wait(self, wait):
        """In a TestCase no worker sees the job."""
        job = handlers.send_receipt.enqueue(7)
        with pytest.raises(CannotWait, match=r"ready inside of a test's transaction.* Call run_jobs"):
            wait(job.handle, None, FakeWaitEnvironment())

    @pytest.mark.django_db(transaction=True)
    def test_wait_with_autocommit_off_raises_cannot_wait(self):
        job = handlers.send_receipt.enqueue(7)
        transaction.set_autocommit(False)
        try:
            with pytest.raises(CannotWait):
                job.wait(5)
        finally:
            transaction.rollback()
            transaction.set_autocommit(True)


class TestInTests:
    def test_wait_returns_the_output_after_run_jobs(self):
        job = add.enqueue(1, 2)
        run_jobs()
        assert job.wait() == job.wait(0) == job.handle.wait() == 3
        assert JobHandle.loads(job.dumps()).wait() == 3
        assert job.state is JobState.READY  # as it was read

    def test_async_wait_returns_the_output_after_run_jobs(self):
        job = add.enqueue(1, 2)
        run_jobs()
        assert async_to_sync(job.await_)() == async_to_sync(job.handle.await_)(timedelta(seconds=1)) == 3


class TestErrors:
    def errors(self) -> list[WaitError]:
        result = handlers.send_receipt.enqueue(7)
        handle = result.handle
        return [
            JobFailed("failed", handle, result),
            JobCancelled("cancelled", handle, result),
            JobPruned("pruned", handle, handle, JobState.SUCCEEDED),
            WaitTimeout("late", handle, JobState.RUNNING),
        ]

    def test_wait_errors_subclass_wait_error_and_backwave_error(self):
        assert all(
            isinstance(error, WaitError) and isinstance(error, BackWaveError) for error in self.errors()
        )

    def test_wait_errors_can_be_pickled(self):
        for error in self.errors():
            again = pickle.loads(pickle.dumps(error))  # noqa: S301
            assert (type(again), str(again), again.handle) == (type(error), str(error), error.handle)
            assert vars(again).keys() == vars(error).keys()


class TestALostConnection:
    """The connection that reads was lost while nobody used it: it is replaced, and only once."""

    pytestmark = pytest.mark.django_db(transaction=True)

    @pytest.fixture
    def broken(self, monkeypatch):
        """Let reads fail as often as told, as if the server had closed the connection."""
        left = [0]
        real = awaited._select_state

        def stand(job_id, using):
            if left[0]:
                left[0] -= 1
                raise OperationalError("server closed the connection unexpectedly")
            return real(job_id, using)

        monkeypatch.setattr(awaited, "_select_state", stand)
        monkeypatch.setattr(type(connections["default"]), "is_usable", lambda _: False)
        return left

    def test_wait_continues_after_one_lost_connection(self, broken):
        world, job = FakeWaitEnvironment(), handlers.send_receipt.enqueue(7)

        def lose():
            broken[0] = 1

        world.at(0.05, lose)
        world.at(0.06, lambda: run_next_attempt(Succeeded("42")))
        assert waiting.wait(job.handle, 60, shell=world.shell) == 42
        assert broken == [0]

    def test_wait_raises_after_two_consecutive_lost_connections(self, broken):
        job = handlers.send_receipt.enqueue(7)
        broken[0] = 2
        with pytest.raises(OperationalError):
            waiting.wait(job.handle, 60, shell=FakeWaitEnvironment().shell)

    def test_wait_raises_a_database_error_if_the_connection_is_still_usable(self, broken, monkeypatch):
        monkeypatch.setattr(type(connections["default"]), "is_usable", lambda _: True)
        job = handlers.send_receipt.enqueue(7)
        broken[0] = 1
        with pytest.raises(OperationalError):
            waiting.wait(job.handle, 60, shell=FakeWaitEnvironment().shell)


@pytest.mark.django_db(transaction=True)
def test_cancelling_an_async_wait_does_not_cancel_the_job():
    """Its job goes on."""
    job = handlers.send_receipt.enqueue(7)

    async def give_up() -> None:
        task = asyncio.create_task(job.await_())
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    async_to_sync(give_up)()
    assert Job.objects.get().job_state is JobState.READY


@pytest.mark.django_db(transaction=True)
def test_asyncio_timeout_is_not_converted_to_wait_timeout():
    job = handlers.send_receipt.enqueue(7)

    async def hurry() -> None:
        async with asyncio.timeout(0.05):
            await job.await_(60)

    with pytest.raises(TimeoutError) as caught:
        async_to_sync(hurry)()
    assert not isinstance(caught.value, WaitTimeout)


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.django_db(transaction=True)
def test_a_wait_sees_what_another_connection_commits():
    """Under REPEATABLE READ too, for each look is a transaction of its own."""
    world, job = FakeWaitEnvironment(), handlers.send_receipt.enqueue(7)

    def elsewhere() -> None:
        with second_connection() as alias:
            Job.objects.using(alias).update(state=JobState.SUCCEEDED.value, output=42)

    world.at(0.05, elsewhere)
    assert waiting.wait(job.handle, 60, shell=world.shell) == 42


@pytest.mark.only_on("postgres")
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("place", ["try_open", "mark_awaited"])
@pytest.mark.parametrize("when", ["before", "after"])
def test_wait_notices_a_job_that_ends_while_listen_is_being_set_up(monkeypatch, place, when):
    """Whether it comes before the connection, the mark, or the next look: nobody waits for the next one."""
    monkeypatch.setattr(patience, "LISTENING_POLL_SECONDS", 10 * WAIT_TIMEOUT)
    job = handlers.send_receipt.enqueue(7)
    owner = awaited.JobEndListener if place == "try_open" else awaited
    real = getattr(owner, place)

    def cancelling(*args: Any, **kwargs: Any) -> Any:
        if when == "before":
            job.cancel()
        found = real(*args, **kwargs)
        if when == "after":
            job.cancel()
        return found

    monkeypatch.setattr(owner, place, cancelling)
    with pytest.raises(JobCancelled):
        job.wait(WAIT_TIMEOUT)
