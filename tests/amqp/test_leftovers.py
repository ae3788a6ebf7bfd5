"""What one message's handler leaves in a consumer doesn't fail later messages."""

import json
import os
import signal
from contextlib import contextmanager
from uuid import uuid4

import pytest

from django_backwave.amqp.consuming.applier import MAX_DATABASE_ERRORS
from django_backwave.models import Job
from tests.amqp.support import WITH_BROKER, consumer
from tests.support.processes import is_alive, read_journal, wait_until
from tests.worker.connection_limit import connection_limited_user
from tests.worker.leftovers.support import killing_afterwards, wait_for_touches

pytestmark = [*WITH_BROKER, pytest.mark.repeat_on("postgres")]

QUEUE = "leftovers"


class Sender:
    """Sends messages that perform the functions of `tests/worker/leftovers/actions.py`."""

    def __init__(self, rabbit, journal):
        self._rabbit, self._journal = rabbit, journal

    def send(self, *calls, after_commit=False):
        common = {"journal": str(self._journal), "after_commit": after_commit}
        bodies = [json.dumps({**common, "call": call}) for call in calls]
        self._rabbit.put(QUEUE, [(body, {"message_id": uuid4().hex}) for body in bodies])

    def perform(self, *calls, after_commit=False):
        """Send messages, and return their handlers' results."""
        self._journal.unlink(missing_ok=True)
        self.send(*calls, after_commit=after_commit)
        wait_until(lambda: len(read_journal(self._journal)) >= len(calls))
        return [json.loads(line) for line in read_journal(self._journal)]


@pytest.fixture
def sender(rabbit, tmp_path):
    yield Sender(rabbit, tmp_path / "journal")
    rabbit.clear(QUEUE)


@contextmanager
def leftovers_consumer(*arguments, **environment):
    handlers = {"BACKWAVE_TEST_MODULES": "tests.worker.leftovers.message_handlers"}
    with consumer("--queue", QUEUE, "--declare", *arguments, **handlers, **environment) as process:
        yield process


@pytest.mark.parametrize("after_commit", [False, True], ids=["handlers", "callbacks"])
def test_streams_and_directory_are_repaired_between_the_messages_of_a_batch(sender, after_commit):
    calls = [
        ["leave_stream_closed", "stdout"],
        ["print_line", "stdout"],
        ["enter_and_delete_directory"],
        ["report_directory"],
    ]
    with leftovers_consumer() as process:
        results = sender.perform(*calls * 20, after_commit=after_commit)

    assert results == [None, process.pid, None, os.getcwd()] * 20
    assert not Job.objects.exists()


def test_message_whose_handler_closes_both_streams_does_not_fail(sender):
    with leftovers_consumer() as process:
        sender.perform(["close_both_original_streams"], ["print_line", "stdout"])

        process.wait_for("action=stream_restored", "sys.stdout")
    assert not Job.objects.exists()


@pytest.mark.only_on("postgres", "mysql")
def test_connections_of_ended_threads_do_not_pile_up(sender):
    with leftovers_consumer():
        sessions = sender.perform(*[["query_in_thread_pool"]] * 12)

    assert max(sessions) - sessions[0] <= 28


@pytest.mark.only_on("postgres")
def test_connections_of_ended_threads_do_not_empty_djangos_pool(sender):
    with leftovers_consumer(BACKWAVE_TEST_OPTIONS=json.dumps({"pool": {"max_size": 6, "timeout": 2}})):
        sender.perform(*[["query_in_thread_pool"]] * 6)

    assert not Job.objects.exists()


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.parametrize("action", ["create_temporary_table", "create_temporary_table_in_own_loop"])
def test_session_does_not_reach_the_next_transaction(sender, action):
    with leftovers_consumer():
        for _ in range(3):  # in the same session, the table would exist already
            sender.perform([action])

    assert not Job.objects.exists()


@pytest.mark.only_on("mysql")
def test_message_waits_after_the_consumer_has_lost_its_place_on_a_full_server(sender, tmp_path):
    with connection_limited_user(50) as user, leftovers_consumer(**user.environment) as process:
        sender.perform(["report_directory"])
        user.allow(-1)  # no new connection, not even in place of a closed one
        for _ in range(2):  # the first may still get the spare
            sent = len(read_journal(tmp_path / "journal"))
            sender.send(["report_directory"])
            wait_until(
                lambda sent=sent: (
                    len(read_journal(tmp_path / "journal")) > sent
                    or len(process.lines_with("action=consumer_waits")) > MAX_DATABASE_ERRORS
                )
            )
        assert process.lines_with("action=consumer_waits")
        user.allow(50)
        wait_until(lambda: len(read_journal(tmp_path / "journal")) == 3)

    assert not Job.objects.exists()


def test_leak_of_descriptors_fails_the_probe_only_after_a_failure_and_until_it_ends(sender, tmp_path):
    alive = tmp_path / "alive"
    with leftovers_consumer("--heartbeat-file", str(alive)) as process:
        sender.perform(["leak_descriptors"])
        wait_for_touches(alive, 3)
        assert not process.lines_with("action=descriptors_leaked")

        sender.send(["open_many_files"])
        process.wait_for("action=descriptors_leaked", "process=consumer")
        alive.unlink()
        sender.perform(["pause", 1.1])
        sender.perform(["report_process_id"])
        assert not alive.exists()

        sender.perform(["close_leaked_descriptors"])
        wait_until(alive.exists)


def test_kept_process_pool_ends_with_the_consumer(sender):
    overrides = {"django_backwave.worker.processes.termination.EXIT_GRACE_SECONDS": 600.0}
    with (
        leftovers_consumer(overrides=overrides) as process,
        killing_afterwards(*sender.perform(["keep_process_pool"])) as pool_process,
    ):
        process.send(signal.SIGTERM)
        wait_until(lambda: not process.running)

        wait_until(lambda: not is_alive(pool_process))
