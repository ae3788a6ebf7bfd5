"""A worker runs jobs, stops when it is asked to, and loses nothing when it is killed."""

import json
import os
import sys
from types import SimpleNamespace

import pika
import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from shop import jobs
from shop.models import Entry

from django_backwave.store.database.unresponsive import duplicate_socket
from tests.integration.operating_systems.support import wait_for_error, wait_for_exit, wait_for_result
from tests.support.databases import chosen_database
from tests.support.processes import wait_until

only_on_postgres = pytest.mark.skipif(chosen_database() != "postgres", reason="only on postgres")

RABBITMQ_PORT = int(os.environ.get("BACKWAVE_TEST_RABBITMQ_PORT", 0))


def written_entries():
    return sorted(Entry.objects.values_list("what", flat=True))


@pytest.mark.database
def test_atomic_and_async_jobs_run_once_each(project):
    names = [f"{number:02}" for number in range(40)]
    for name in names[:20]:
        jobs.book.enqueue(name)
    for name in names[20:]:
        jobs.book_async.enqueue(name)

    worker = project.worker("--drain", "--max-memory", "2000", "--heartbeat-file", "beat")

    assert worker.exit_code() == 0
    assert written_entries() == names


@pytest.mark.database
def test_errors_and_logs_keep_characters_that_the_console_cannot_encode(project):
    results = jobs.fail.enqueue(), jobs.fail_in_runner.enqueue()

    worker = project.worker("--drain", LOGS="failed")

    assert worker.exit_code() == 0
    for result in results:
        assert f"ValueError: {jobs.PLACES}" in wait_for_error(result)
        assert f"On the way to {jobs.PLACES}" in result.log()
    assert worker.output.count("On the way to") == 2
    assert "Logging error" not in worker.output


@pytest.mark.parametrize(("key", "processes"), [("Ctrl-C", 0), ("Ctrl-Break", 0), ("Ctrl-C", 2)])
def test_ctrl_c_or_ctrl_break_lets_running_handlers_finish(project, key, processes):
    handlers = {
        "thread": jobs.wait_for_release,
        "async": jobs.wait_for_release_async,
        "runner": jobs.wait_for_release_in_runner,
    }
    results = [handler.enqueue(name) for name, handler in handlers.items()]
    worker = project.worker("--shutdown-timeout", "600", *(["--processes", "2"] if processes else []))
    running = [project.process(name) for name in handlers]
    worker.wait_for("action=worker_started", times=processes or 1)

    worker.console.press(key)
    worker.wait_for("action=worker_stopping", times=processes or 1)
    for name in handlers:
        project.release(name)

    assert worker.exit_code() == 0
    assert [(wait_for_result(each).return_value, each.attempts) for each in results] == [(1, 1)] * 3
    assert all(each.has_exited for each in running)
    assert "Traceback" not in worker.output
    assert "child_died" not in worker.output


def test_a_second_ctrl_c_ends_the_worker_at_once(project):
    jobs.wait_for_release.enqueue("thread")
    worker = project.worker("--shutdown-timeout", "600")
    project.note("thread")

    # Two within a second count as one.
    wait_until(lambda: worker.has_exited or worker.console.press("Ctrl-C"))

    assert worker.exit_code() == 130


@pytest.mark.database
def test_a_job_comes_back_after_a_hard_kill(project):
    result = jobs.book_at_second_attempt.enqueue()
    project.worker("--lease", "10")

    project.process("first").kill()
    second = project.worker()

    assert wait_for_result(result).attempts == 2
    assert written_entries() == ["second"]
    second.stop()


def test_take_over_notices_that_a_running_neighbour_was_killed(project):
    result = jobs.book_at_second_attempt.enqueue()
    project.worker("--lease", "3600")
    first = project.process("first")
    second = project.worker("--take-over")
    second.wait_for("action=worker_started")

    first.kill()

    assert wait_for_result(result).attempts == 2
    second.stop()


def test_a_dead_child_is_replaced_and_a_dead_supervisors_child_stops(project):
    result = jobs.book_at_second_attempt.enqueue()
    supervisor = project.worker("--processes", "1", "--lease", "600")

    project.process("first").kill()
    assert wait_for_result(result).attempts == 2

    child = project.process("second")
    supervisor.process().kill()
    wait_for_exit(child)
    assert "action=worker_stopped" in supervisor.output


def test_reload_runs_the_changed_code(project):
    project.release("thread")
    worker, file = project.worker("--reload"), project.folder / "shop" / "jobs.py"
    assert wait_for_result(jobs.wait_for_release.enqueue("thread")).return_value == 1

    file.write_bytes(file.read_bytes().replace(b"VERSION = 1", b"VERSION = 2"))
    # The reloader's first look at the file may come after the change.
    wait_until(lambda: "reloading" in worker.output or file.touch())
    worker.wait_for("action=worker_started", times=2)

    assert wait_for_result(jobs.wait_for_release.enqueue("thread")).return_value == 2
    child = project.process("thread")
    worker.stop()
    assert child.has_exited
    assert worker.output.count("action=worker_stopped") == 2
    assert "Traceback" not in worker.output


@only_on_postgres
@pytest.mark.database
def test_a_notification_wakes_the_worker(project):
    worker = project.worker("--poll", "600")
    worker.wait_for("action=worker_started")

    for what in "abc":  # the worker's look at its start can't find them all
        wait_for_result(jobs.book.enqueue(what))

    assert "notify_unavailable" not in worker.output
    worker.stop()


@only_on_postgres
@pytest.mark.database
def test_the_socket_of_a_connection_is_found(db):
    """Without it, the connection to a silent server is never cut."""
    connection.ensure_connection()

    with duplicate_socket(connection.connection) as found:
        assert found.getpeername()[1] == connection.connection.info.port


@pytest.fixture
def rabbitmq_channel():
    """A channel to the RabbitMQ at 127.0.0.1 whose port the environment names."""
    if not RABBITMQ_PORT:
        pytest.skip("needs the port of a RabbitMQ at 127.0.0.1 in BACKWAVE_TEST_RABBITMQ_PORT")
    with pika.Connection(pika.ConnectionParameters("127.0.0.1", RABBITMQ_PORT)) as link:
        channel = link.channel()
        yield channel
        channel.queue_delete(jobs.QUEUE)
    link._connection.ioloop.close()  # pika leaves its sockets open


def test_the_consumer_takes_each_message_once(rabbitmq_channel, project):
    broker = {"HOST": "127.0.0.1", "PORT": RABBITMQ_PORT}
    consumer = project.start("backwave_consume", "--declare", RABBITMQ=broker)
    consumer.wait_for("action=consuming")

    for what in "aab":
        properties = pika.BasicProperties(message_id=what, content_type="application/json")
        rabbitmq_channel.basic_publish("", jobs.QUEUE, json.dumps({"what": what}), properties)
    wait_until(lambda: {*written_entries()} == {"a", "b"})

    consumer.stop()
    assert written_entries() == ["a", "b"]


@pytest.mark.skipif(sys.platform != "win32", reason="needs Windows")
def test_worker_on_windows_rejects_32_bit_python(monkeypatch):
    monkeypatch.setattr("django_backwave.system.windows.sys", SimpleNamespace(maxsize=2**31 - 1))

    with pytest.raises(CommandError, match="need a 64-bit Python, and this is a 32-bit one"):
        call_command("backwave_worker", "--drain")
