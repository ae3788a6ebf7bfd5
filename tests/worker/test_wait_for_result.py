"""Waits for jobs that real workers run: told on PostgreSQL, found by looking everywhere else."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import connection, connections

from django_backwave import JobHandle, JobState
from django_backwave.core import wait_polling as patience
from django_backwave.exceptions import JobCancelled, JobFailed, WaitTimeout
from django_backwave.models import Job
from django_backwave.store import result_waits as awaited
from django_backwave.store.database.notify import JOB_ENDED_CHANNEL
from django_backwave.store.operate.actions import cancel, requeue
from tests.support.factories import second_connection
from tests.support.processes import WAIT_TIMEOUT, wait_until
from tests.support.tcp_proxy import Proxy
from tests.worker.support import BlockingJob, enqueue, start_blocking_job, worker

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True), pytest.mark.repeat_on("postgres")]

on_postgres = pytest.mark.only_on("postgres")

LISTENER_PIDS_SQL = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND query LIKE %s"


def make_job_handle(job: Job) -> JobHandle:
    return JobHandle(id=str(job.pk), queue=job.queue, name=job.name)


def listener_backend_pids() -> set[int]:
    """Return the server's processes that serve somebody who listens for ends."""
    with connection.cursor() as cursor:
        cursor.execute(LISTENER_PIDS_SQL, [f"LISTEN {JOB_ENDED_CHANNEL}%"])
        return {pid for (pid,) in cursor.fetchall()}


def listener_application_names() -> list[str]:
    """Return the `application_name` of each connection that listens for ends."""
    with connection.cursor() as cursor:
        query = "SELECT application_name FROM pg_stat_activity WHERE pid = ANY(%s)"
        cursor.execute(query, [list(listener_backend_pids())])
        return [name for (name,) in cursor.fetchall()]


def count_listeners() -> int:
    """Return how many connections listen for ends."""
    return len(listener_backend_pids())


def terminate_listener_connections() -> set[int]:
    """Break the connections that listen for ends, and return the server's processes that served them."""
    pids = listener_backend_pids()
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(pid) FROM unnest(%s::int[]) AS pid", [list(pids)])
    return pids


def has_listening_waiter(job: Job) -> bool:
    """Whether somebody waits for a job, and is told."""
    return count_listeners() > 0 and Job.objects.get(pk=job.pk).awaited is True


@contextmanager
def waiting_threads(job: Job, count: int = 1):
    """Wait for a job in so many threads, and give what will be their answers."""

    def wait():
        try:
            return make_job_handle(job).wait(WAIT_TIMEOUT * 2)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(count) as pool:
        yield [pool.submit(wait) for _ in range(count)]


@contextmanager
def waiting_thread_with_direct_alias(job: Job, **alias_settings):
    """Wait for a job in a thread that has an alias "direct", which is also its `application_name`."""

    def wait():
        try:
            with second_connection("direct") as alias:
                connections[alias].settings_dict |= alias_settings
                connections[alias].settings_dict["OPTIONS"]["application_name"] = alias
                return make_job_handle(job).wait(WAIT_TIMEOUT * 2)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool:
        yield pool.submit(wait)


@pytest.fixture(autouse=True)
def _assert_no_leaked_listeners_or_threads():
    """Whatever happened, no connection and no thread stays behind."""
    before = set(threading.enumerate())
    yield
    if connection.vendor == "postgresql":
        wait_until(lambda: count_listeners() == 0, what="connections that listen are left")

    def leftover_threads():
        """A thread ends a moment after its connection."""
        names = {thread.name for thread in set(threading.enumerate()) - before if thread.is_alive()}
        return {name for name in names if not name.startswith("asyncio")}

    wait_until(lambda: not leftover_threads(), what=leftover_threads)
    assert awaited._listener_semaphore._value == awaited.MAX_LISTENERS


class TestOnEveryDatabase:
    def test_wait_reports_success_failure_and_timeout_with_a_real_worker(self, tmp_path):
        with worker():
            assert (
                make_job_handle(enqueue("write_to_journal", tmp_path / "journal", "done")).wait(WAIT_TIMEOUT)
                == "done"
            )

            with pytest.raises(JobFailed, match="ValueError: no stock") as caught:
                make_job_handle(enqueue("fail", "no stock", max_attempts=1)).wait(WAIT_TIMEOUT)
            assert caught.value.result.state is JobState.DEAD_LETTERED

            held = start_blocking_job(tmp_path / "held")
            with pytest.raises(WaitTimeout):
                make_job_handle(held.job).wait(0.2)
            with waiting_threads(held.job, 2) as answers:
                held.go()
                assert [answer.result(WAIT_TIMEOUT) for answer in answers] == [1, 1]

    def test_wait_returns_the_output_of_a_requeued_job(self, tmp_path):
        """Its id is the same, and so the handle answers with what it returns in the end."""
        with worker():
            job = enqueue("wait_for_go_file_then_fail", tmp_path, max_attempts=1)
            (tmp_path / "go").touch()
            with pytest.raises(JobFailed):
                make_job_handle(job).wait(WAIT_TIMEOUT)
            Job.objects.filter(pk=job.pk).update(
                name=job.name.replace("wait_for_go_file_then_fail", "wait_for_go_file")
            )
            requeue([job.pk], using="default")
            assert make_job_handle(job).wait(WAIT_TIMEOUT) == 2

    def test_concurrent_async_waits_return_each_jobs_output(self, tmp_path):
        async def both(*jobs: Job) -> list[object]:
            return await asyncio.gather(*(make_job_handle(job).await_(WAIT_TIMEOUT) for job in jobs))

        with worker():
            jobs = [enqueue("write_to_journal", tmp_path / "journal", word) for word in ("one", "two")]
            assert async_to_sync(both)(*jobs) == ["one", "two"]


@on_postgres
class TestNotification:
    @pytest.fixture(autouse=True)
    def _poll_rarely_while_listening(self, monkeypatch):
        """Whoever listens looks so seldom that what comes within a test's patience was told."""
        monkeypatch.setattr(patience, "LISTENING_POLL_SECONDS", 10 * WAIT_TIMEOUT)

    def test_wait_is_woken_by_notify_when_the_job_succeeds(self, tmp_path):
        """With a look it would take a quarter of an hour."""
        with worker():
            for number in range(5):
                held = start_blocking_job(tmp_path / str(number))
                with waiting_threads(held.job) as [answer]:
                    wait_until(lambda job=held.job: has_listening_waiter(job))
                    held.go()
                    assert answer.result(WAIT_TIMEOUT) == 1

    def test_notify_wakes_all_waiters_of_a_job(self, tmp_path):
        with worker():
            held = start_blocking_job(tmp_path / "held")
            with waiting_threads(held.job, 2) as answers:
                wait_until(lambda: count_listeners() == 2 and has_listening_waiter(held.job))
                held.go()
                assert [answer.result(WAIT_TIMEOUT) for answer in answers] == [1, 1]

    def test_wait_is_woken_by_notify_when_the_job_is_cancelled(self, tmp_path):
        job = enqueue("write_to_journal", tmp_path / "journal", "never")
        with waiting_threads(job) as [answer]:
            wait_until(lambda: has_listening_waiter(job))
            cancel([job.pk], using="default")
            with pytest.raises(JobCancelled):
                answer.result(WAIT_TIMEOUT)

    def test_wait_listens_on_the_alias_that_notify_names(self, tmp_path, settings):
        settings.BACKWAVE = {"NOTIFY": "direct"}
        with worker():
            held = start_blocking_job(tmp_path / "held")
            with waiting_thread_with_direct_alias(held.job) as answer:
                wait_until(lambda: has_listening_waiter(held.job))
                names = listener_application_names()
                held.go()
                assert answer.result(WAIT_TIMEOUT) == 1

        assert names == ["direct"]

    def test_async_waits_are_woken_by_notify(self, tmp_path):
        async def wait(held: BlockingJob) -> object:
            tasks = [
                asyncio.create_task(make_job_handle(held.job).await_(WAIT_TIMEOUT * 2)) for _ in range(3)
            ]
            while await sync_to_async(lambda: count_listeners() < 3 or not has_listening_waiter(held.job))():
                await asyncio.sleep(0.01)
            held.go()
            return await asyncio.gather(*tasks)

        with worker():
            held = start_blocking_job(tmp_path / "held")
            assert async_to_sync(wait)(held) == [1, 1, 1]

    def test_async_wait_cancelled_at_any_point_leaks_no_connection_or_loop_reader(self, tmp_path):
        """Neither a connection nor a reader in the loop, at whatever point it is cancelled."""

        async def cancel_after(job: Job, seconds: float) -> None:
            task = asyncio.create_task(make_job_handle(job).await_())
            await asyncio.sleep(seconds)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            loop = asyncio.get_running_loop()
            readers = {key.fd for key in loop._selector.get_map().values()}
            assert readers == {loop._ssock.fileno()}

        async def cancel_in_turn(job: Job) -> None:
            for hundredths in range(0, 30, 2):
                await cancel_after(job, hundredths / 100)

        job = enqueue("write_to_journal", tmp_path / "journal", "never")
        async_to_sync(cancel_in_turn)(job)
        assert Job.objects.get().job_state is JobState.READY

    def test_async_wait_cancelled_while_listening_leaks_no_connection(self, tmp_path):
        async def cancel_it(job: Job) -> None:
            task = asyncio.create_task(make_job_handle(job).await_())
            while await sync_to_async(lambda: not has_listening_waiter(job))():
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.01)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

        async_to_sync(cancel_it)(enqueue("write_to_journal", tmp_path / "journal", "never"))


@on_postgres
class TestWithoutNotification:
    def test_wait_finds_the_result_by_polling_if_no_notification_arrives(self, tmp_path, monkeypatch):
        monkeypatch.setattr(patience, "LISTENING_POLL_SECONDS", 0.2)
        with worker():
            held = start_blocking_job(tmp_path / "held")
            with waiting_threads(held.job) as [answer]:
                wait_until(lambda: has_listening_waiter(held.job))
                Job.objects.update(awaited=None)  # so that nobody tells
                held.go()
                assert answer.result(WAIT_TIMEOUT) == 1

    @pytest.mark.parametrize("way", ["thread", "coroutine"])
    def test_wait_reconnects_after_losing_its_listen_connection(self, tmp_path, monkeypatch, way):
        """The wait goes on by looking, and listens again soon."""
        monkeypatch.setattr(patience, "LISTENING_POLL_SECONDS", 10 * WAIT_TIMEOUT)
        monkeypatch.setattr(patience, "FIRST_RETRY_SECONDS", 0.1)

        def lose_and_go(held: BlockingJob) -> None:
            wait_until(lambda: has_listening_waiter(held.job))
            cut = terminate_listener_connections()
            wait_until(lambda: not cut & listener_backend_pids())
            wait_until(lambda: has_listening_waiter(held.job))
            held.go()

        with worker():
            held = start_blocking_job(tmp_path / "held")
            with (
                second_connection() as alias,
                waiting_threads(held.job) if way == "thread" else waiting_coroutine(held.job) as [answer],
            ):
                assert alias
                lose_and_go(held)
                assert answer.result(WAIT_TIMEOUT) == 1

    def test_wait_polls_without_listening_when_notify_is_off(self, tmp_path, settings):
        settings.BACKWAVE = {"NOTIFY": False}
        with worker():
            held = start_blocking_job(tmp_path / "held")
            with waiting_threads(held.job) as [answer]:
                with pytest.raises(TimeoutError):
                    answer.result(0.5)
                assert count_listeners() == 0
                held.go()
                assert answer.result(WAIT_TIMEOUT) == 1
        assert Job.objects.get().awaited is None

    def test_wait_polls_when_no_listener_connection_is_available(self, tmp_path, monkeypatch):
        monkeypatch.setattr(awaited.JobEndListener, "try_open", lambda _: None)
        with worker():
            held = start_blocking_job(tmp_path / "held")
            with waiting_threads(held.job) as [answer]:
                with pytest.raises(TimeoutError):
                    answer.result(0.3)
                held.go()
                assert answer.result(WAIT_TIMEOUT) == 1

    def test_wait_polls_when_the_notify_alias_is_unreachable(self, tmp_path, settings, caplog):
        """The job is cancelled only after the wait has failed to listen."""
        caplog.set_level("DEBUG", "django_backwave")
        settings.BACKWAVE = {"NOTIFY": "direct"}
        job = enqueue("write_to_journal", tmp_path / "journal", "never")
        with Proxy(int(connection.settings_dict["PORT"])) as proxy:
            proxy.cut()
            with waiting_thread_with_direct_alias(job, PORT=proxy.port) as answer:
                wait_until(lambda: "action=notify_failed" in caplog.text or count_listeners())
                listeners = count_listeners()
                cancel([job.pk], using="default")
                with pytest.raises(JobCancelled):
                    answer.result(WAIT_TIMEOUT)

        assert listeners == 0


@contextmanager
def waiting_coroutine(job: Job):
    """Wait for a job in a coroutine, in an event loop of another thread."""

    def wait():
        try:
            return async_to_sync(make_job_handle(job).await_)(WAIT_TIMEOUT * 2)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool:
        yield [pool.submit(wait)]
