"""Real workers send to the real broker, and are killed, and lose it."""

import json
import signal
import statistics
import threading
import time
from collections import defaultdict
from contextlib import suppress

import pytest
from django.db import connections, transaction

from django_backwave import why
from django_backwave.amqp import publish, publish_many
from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Job, Outgoing, Worker
from tests.amqp.support import (
    FULL_SIZE,
    WITH_BROKER,
    Crash,
    command,
    end_leases,
    make_retries_due,
    run_command,
    wait_until_done,
    worker,
)
from tests.support.factories import ready_job
from tests.support.processes import wait_until
from tests.worker.support import enqueue, reload_job, run_worker, wait_for_state

pytestmark = [*WITH_BROKER, pytest.mark.repeat_on("postgres")]


def received_bodies(rabbit, queue="orders"):
    """Return the bodies of each id, in the order of the first copies."""
    found = defaultdict(list)
    for properties, body in rabbit.taken(queue):
        found[properties.message_id].append(json.loads(body))
    return found


def kill_worker_at_failpoint(point, times, *arguments):
    dies = {"BACKWAVE_TEST_DIE": f"{point} {times}"}
    with command("backwave_worker", "--poll", "0.1", *arguments, **dies) as killed:
        # A job that has lost several leases would otherwise wait for up to five minutes.
        wait_until(lambda: make_retries_due() or not killed.running)
        assert killed.wait() == -signal.SIGKILL, killed
    end_leases()


@pytest.mark.only_on("postgres")
@pytest.mark.slow
def test_killed_workers_send_every_committed_message_and_no_other(rabbit):
    rabbit.declare("orders")
    committed, kills = {}, 10 if FULL_SIZE else 2
    for number in range(1500 if FULL_SIZE else 300):
        with suppress(Crash), transaction.atomic():
            id = publish("", "orders", number)
            if number % 5 == 0:
                raise Crash
            committed[id] = number
    Job.objects.update(max_attempts=100)
    for point in ("publish: written", "publish: confirmed") * kills:
        kill_worker_at_failpoint(point, 25)

    with worker():
        wait_until_done()

    found = received_bodies(rabbit)
    assert {id: set(copies) for id, copies in found.items()} == {id: {n} for id, n in committed.items()}
    copies = sum(map(len, found.values())) - len(found)
    print(f"\n{2 * kills} kills: all {len(found)} committed messages arrived, with {copies} copies")
    assert copies


def test_sequences_keep_their_order_through_kills(rabbit):
    rabbit.declare("orders")
    order, lock = defaultdict(list), threading.Lock()

    def write():
        for number in range(40 if FULL_SIZE else 14):
            with transaction.atomic():
                id = publish("", "orders", number % 2, sequence=f"s{number % 2}")
                with lock:
                    order[number % 2].append(id)  # the sequence is locked until the commit
        connections.close_all()

    writers = [threading.Thread(target=write) for _ in range(6)]
    for each in writers:
        each.start()
    for point in ("publish: written", "publish: confirmed") * (5 if FULL_SIZE else 1):
        kill_worker_at_failpoint(point, 10)
    with worker(), worker():
        for each in writers:
            each.join()
        wait_until_done()

    found = received_bodies(rabbit)
    assert {n: [id for id, copies in found.items() if copies[0] == n] for n in (0, 1)} == order
    assert not Outgoing.objects.exists()


@pytest.mark.only_on("postgres")
def test_an_unbound_key_and_a_missing_exchange_are_reported_and_no_others(rabbit):
    rabbit.declare("orders")
    messages = (
        [("", "orders", 1)] * 20 + [("", "unbound", 2), ("missing", "orders", 3)] + [("", "orders", 4)] * 20
    )
    ids = [*(publish(*each) for each in messages), *publish_many(messages)]

    assert run_command("backwave_worker", "--drain").code == 0

    causes = {each.payload["args"][0][0]["id"]: each.cause for each in Job.objects.filter(failures__gt=0)}
    assert sorted(causes) == sorted(ids[at] for at in (20, 21, 62, 63))
    assert causes[ids[62]].startswith("MessageReturned: No broker queue is bound")
    assert causes[ids[63]].startswith("MessageRefused: 404 NOT_FOUND - no exchange 'missing'")
    assert sorted(received_bodies(rabbit).items()) == sorted(
        (id, [m[2]]) for id, m in zip(ids, messages * 2, strict=True) if id not in causes
    )


@pytest.mark.only_on("postgres")
@pytest.mark.slow
def test_broker_outage_blocks_neither_publish_nor_other_jobs(rabbit, tmp_path):
    rabbit.declare("orders", **{"x-queue-type": "quorum"})
    ids = []

    def load(seconds):
        """Return the median seconds of a request, and from another job's enqueue to its end."""
        requests, jobs, end = [], [], time.monotonic() + seconds
        while time.monotonic() < end or len(jobs) < 5:
            for _ in range(5):
                began = time.monotonic()
                ids.append(publish("", "orders", len(ids)))
                requests.append(time.monotonic() - began)
            other = wait_for_state(enqueue("write_to_journal", tmp_path / "journal", "x"), JobState.SUCCEEDED)
            jobs.append((other.finished_at - other.enqueued_at).total_seconds())
        return "publish {:.1f} ms, job {:.1f} ms".format(
            *(statistics.median(each) * 1000 for each in (requests, jobs))
        )

    with worker() as process:
        process.wait_for("action=link_open")
        before = load(10 * FULL_SIZE)
        rabbit.control("stop_app"), rabbit.kill()
        load(0)
        wait_until(Worker.objects.exclude(link_away_since=None).exists)
        first = len(ids)
        during = load(60 * FULL_SIZE)
        assert not Job.objects.filter(pk__in=ids[first:], attempt__gt=0).exists()
        assert [each.code for each in why(ids[-1]).reasons] == ["link-away"]
        rabbit.start()
        back = time.monotonic()
        wait_until_done()
        print(
            f"\nbefore: {before}; during: {during}; {len(ids) - first:,} messages waited, and were", end=" "
        )
        print(f"all sent {time.monotonic() - back:.0f} s after the broker was back")

    assert sorted(received_bodies(rabbit)) == sorted(ids)
    assert not Attempt.objects.filter(outcome="failed").exists()


@pytest.mark.only_on("postgres")
def test_forked_process_does_not_inherit_the_broker_link(rabbit):
    job = ready_job(now=None, name="bridge.link_in_a_fork")
    run_command("backwave_worker", "--drain")

    assert reload_job(job).output == [True, False]


def test_a_worker_without_the_setting_lets_messages_wait(tmp_path):
    """Until a message comes, a project's own queue "messages" is served as ever."""
    with worker() as process:
        wait_for_state(
            enqueue("write_to_journal", tmp_path / "journal", "x", queue="messages"), JobState.SUCCEEDED
        )
        id = publish("", "orders", 1)
        process.wait_for("action=link_away", "is not set")
        wait_until(lambda: "link-away" in [each.code for each in why(id).reasons])

    assert Job.objects.get(pk=id).failures == 0


def test_a_drain_fails_if_messages_wait_for_the_link():
    id = publish("", "orders", 1)

    drain = run_worker("--drain")

    assert (drain.code, Job.objects.get(pk=id).failures) == (1, 0), drain
    assert drain.lines_with("action=drain_incomplete", str(id))
