"""Quick jobs go to a runner in batches. Each still starts once, and has an outcome of its own."""

from __future__ import annotations

import json
import signal
import socket
import threading
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta

import pytest
from django.db import transaction

from django_backwave import operations
from django_backwave.core.states import JobState
from django_backwave.features.runners import batch_tickets
from django_backwave.models import Tag
from tests.app.models import Entry
from tests.features.runners.support import (
    RUNNER_HANDLERS,
    wait_for_attempt,
    wait_for_output,
    worker,
)
from tests.support.factories import ready_job
from tests.support.processes import read_journal, wait_until
from tests.worker.support import attempt_history, reload_job, wait_for_state

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.slow,
    pytest.mark.usefixtures("start_method"),
]

BATCHED = "tests.features.runners.force_one_batch"

once = pytest.mark.only_on("sqlite")


class BatchHarness:
    """A worker with a runner that has had a job."""

    def __init__(self, folder, process):
        self.folder, self.process = folder, process
        self._due = datetime.now(UTC) - timedelta(hours=1)

    def enqueue(self, name, what="", *, handler="perform_action", **options):
        self._due += timedelta(seconds=1)
        payload = json.dumps({"args": [name, what], "kwargs": {}})
        return ready_job(
            now=None, name=f"{BATCHED}.{handler}", payload=payload, run_after=self._due, **options
        )

    def hold(self, name):
        """Fill a slot until `go(name)`."""
        self.enqueue(name, "wait")
        self.wait_for(name)

    def prefetch(self, **whats):
        """Enqueue jobs, each as its name or a dict says, and wait until they wait for a slot."""
        with transaction.atomic():
            jobs = [
                self.enqueue(name, **(what if isinstance(what, dict) else {"what": what}))
                for name, what in whats.items()
            ]
        wait_until(lambda: {str(each.pk) for each in jobs} <= set(read_journal(self.folder / "submitted")))
        return jobs

    def batch(self, **whats):
        """Have the only slot take these jobs at once."""
        self.hold("gate")
        jobs = self.prefetch(**whats)
        self.go("gate")
        return jobs

    def go(self, name):
        (self.folder / name).touch()

    def wait_for(self, name):
        wait_until(lambda: name in read_journal(self.folder / "starts"))

    @property
    def starts(self):
        return "".join(each for each in read_journal(self.folder / "starts") if len(each) == 1)

    @property
    def sizes(self):
        return [int(each) for each in read_journal(self.folder / "batches") if each != "1"]


@contextmanager
def batching_worker(folder, *, slots=1, **environment):
    modules = {"BACKWAVE_TEST_MODULES": f"{RUNNER_HANDLERS} {BATCHED}", "BACKWAVE_TEST_KILL_AFTER": "60"}
    with worker(folder, "--concurrency", str(slots), **modules | environment) as process:
        made = BatchHarness(folder, process)
        wait_for_output(made.enqueue("warm"))
        yield made


def test_each_job_of_a_batch_has_its_own_outcome(tmp_path):
    with batching_worker(tmp_path) as given:
        jobs = given.batch(a="", b="fail", c="nothing", d="snooze", e="commit", f="tag", g="progress", h="")
        a, b, c, d, e, f, g, h = jobs

        assert [wait_for_output(each) for each in (a, c, e, f, g, h)] == ["a", None, "e", "f", "g", "h"]
        assert (wait_for_attempt(b).error_class, wait_for_attempt(d).outcome) == (
            "builtins.KeyError",
            "snoozed",
        )
        wait_until(lambda: f"finished {e.pk} SUCCESSFUL" in read_journal(tmp_path / "signals"))

    assert (given.starts[:8], given.sizes[0]) == ("abcdefgh", 8)
    assert [each.key for each in Entry.objects.all()] == ["e"]
    assert [each.job_id for each in Tag.objects.filter(key="seen")] == [f.pk]
    assert (reload_job(g).progress["message"], reload_job(h).progress) == ("g", None)
    began = [wait_for_attempt(each).started_at for each in (a, b, c, f, g, h)]
    assert began == sorted(set(began))


@once
def test_batch_is_split_at_a_threaded_job_or_a_large_payload(tmp_path):
    with batching_worker(tmp_path) as given:
        jobs = given.batch(
            a="", b="", c={"handler": "perform_action_in_thread"}, d="", e="x" * 20_000, f="", g=""
        )
        assert [wait_for_output(each) for each in jobs] == list("abcdefg")

    assert (given.starts, given.sizes) == ("abcdefg", [2, 3])


@once
def test_runner_crash_fails_only_the_running_job_of_the_batch(tmp_path):
    with batching_worker(tmp_path) as given:
        a, b, c = given.batch(a="", b="die", c="")

        assert "exited with code 3" in wait_for_attempt(b).message
        assert (wait_for_output(a), wait_for_output(c)) == ("a", "c")

    assert (given.starts[:3], given.sizes[0]) == ("abc", 3)
    assert attempt_history(a) == attempt_history(c) == [(1, "succeeded")]


@once
def test_job_about_to_start_when_its_runner_crashes_is_released_without_a_failure(tmp_path):
    with batching_worker(tmp_path) as given:
        a, b, c = given.batch(a="die with the next ticket", b="", c="")

        assert "exited with code 4" in wait_for_attempt(a).message
        assert (wait_for_output(b), wait_for_output(c)) == ("b", "c")

    assert (given.starts.count("b"), given.sizes[0]) == (1, 3)
    assert [(reload_job(each).attempt, reload_job(each).failures) for each in (b, c)] == [(2, 0), (1, 0)]


@once
def test_a_time_out_and_a_cancel_hit_only_their_own_job(tmp_path):
    with batching_worker(tmp_path, BACKWAVE_TEST_BATCH_WITHIN="0.2", BACKWAVE_TEST_KILL_AFTER="0.3") as given:
        a, b, c, d, e, f = given.batch(
            a="", b={"what": "hang", "timeout_seconds": 0.5, "max_attempts": 2}, c="", d="", e="wait", f=""
        )
        assert wait_for_attempt(b).outcome == "timed_out"
        operations.cancel([b.pk])
        given.wait_for("e")
        operations.cancel([e.pk])
        wait_for_state(e, JobState.CANCELLED)

        assert [wait_for_output(each) for each in (a, c, d, f)] == list("acdf")

    assert (given.starts[:6], given.sizes[0]) == ("abcdef", 6)
    assert [attempt_history(each) for each in (a, c, d, f)] == [[(1, "succeeded")]] * 4


@once
def test_idle_slot_takes_batched_jobs_waiting_behind_a_slow_job(tmp_path):
    with batching_worker(tmp_path, slots=2) as given:
        given.hold("one")
        given.hold("two")
        _, *others = given.prefetch(a="wait", b="", c="", d="", e="")
        given.go("one")
        given.wait_for("a")
        given.go("two")

        assert [wait_for_output(each) for each in others] == list("bcde")

    assert (sorted(given.starts), given.sizes[0]) == (list("abcde"), 3)


@once
@pytest.mark.parametrize("why", ["stop", "pause"])
def test_unstarted_jobs_of_a_batch_are_released_on_shutdown_or_pause(tmp_path, why):
    with batching_worker(tmp_path, BACKWAVE_TEST_ANNOUNCE_EVERY="0.2") as given:
        a, b, *followers = given.batch(a="", b="wait", c="", d="")
        given.wait_for("b")
        if why == "stop":
            given.process.send(signal.SIGTERM)
        else:
            operations.pause(queue="default")
        for each in followers:
            wait_for_state(each, JobState.READY)
        given.go("b")

        assert (wait_for_output(a), wait_for_output(b)) == ("a", "b")

    assert (given.starts, given.sizes) == ("ab", [4])


@once
@pytest.mark.parametrize("start_method", ["fresh"], indirect=True)  # it starts no runner
def test_concurrent_take_and_take_back_consume_each_start_ticket_once():
    with socket.socket() as channel, closing(batch_tickets.JobStartTickets(channel)) as given:
        for _ in range(200):
            taken = []
            given.give(50)
            runner = threading.Thread(
                target=taken.extend,
                args=[iter(lambda: batch_tickets.take_start_ticket(given.descriptor), False)],
            )
            runner.start()
            back = given.take_back()
            runner.join()

            assert len(taken) + back == 50
