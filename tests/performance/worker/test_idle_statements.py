"""What an idle worker sends to PostgreSQL in a minute. It is counted on a virtual clock, so nothing waits.

These are the statements of the poller and the heartbeat. On the wire, the scheduler adds two a minute.
If a change is worth its statements, or saves some, write the new numbers into `USUAL`.
"""

import inspect
import time
from collections import Counter

import pytest
from django.db import connection

from django_backwave.client import registry
from django_backwave.worker import clock
from tests.store.limits.handlers import single
from tests.worker.support import unstarted_worker

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres")]

#: Statements a minute, by the function that sends them. BEGIN and COMMIT count, as on the wire.
USUAL = {
    "store.postgres.scan.scan": 60,
    "store.maintenance.sweep_precheck.find_pending_work": 15,
    "store.operate.pause.read_pauses": 12,
    "store.running.heartbeat.register_worker": 6,
    "store.latches.stranded_children._find_stranded_children": 1,
    "store.latches.stranded_children._end_of_batch": 1,
    "amqp.reads.find_sequences_without_job": 1,
    # The prune.
    "store.maintenance.retention.prune": 1,
    "store.maintenance.retention.prune_enqueue_records": 0.8,
    "store.maintenance.retention.prune_workers": 1.4,
    "store.maintenance.key_retention.prune_keys": 0.2,
    "store.maintenance.key_retention._prune_key_batch": 0.8,
    "store.limits.gates.prune": 0.2,
    "store.limits.gates._delete_batch": 0.4,
    "amqp.store.inbox.prune": 0.4,
}

#: By how much their sum may grow.
MARGIN = 1.03

#: The minutes that pass first, and those that are counted: from one prune to the next.
START_UP, MINUTES = 2, 5

#: Modules that only pass a statement on.
CARRIERS = ("store.database.", "store.postgres.plan_cache", "models.")


class IdleWorkerHarness:
    """Runs a worker's heartbeat and poller in one thread. Where they would wait, it moves the clock."""

    def __init__(self):
        self.now = self._beat_at = time.monotonic()

    def take_over(self, worker):
        self._heartbeat, self._poller = worker._heartbeat, worker._poller
        self._timer, self._queue = worker._runtime.heartbeat_timer, worker._runtime.poller_queue
        self._timer.wake_event = self
        self._events, self._queue.take_events = self._queue.take_events, self.take_events
        self._poller._lanes._monotonic = clock.monotonic  # a default argument has kept the real one

    def run(self, minutes):
        end = self.now + 60 * minutes - 0.001
        while self.now < end:
            self._heartbeat._beat()
            self._timer.wait(self._heartbeat._beat_interval)

    def wait(self, timeout):
        """The poller works while the heartbeat waits."""
        self._beat_at = self.now + timeout
        while self.now < self._beat_at:
            self._poller._run_round()

    def take_events(self, timeout):
        if self._queue._events.empty():
            self.now = min(self.now + max(timeout, 1e-6), self._beat_at)
        return self._events(0.0)

    def set(self): ...

    def clear(self): ...


def innermost_package_function():
    """Return the innermost of our functions that is being called."""
    frame = inspect.currentframe()
    while frame := frame.f_back:
        package, _, module = frame.f_globals.get("__name__", "").partition(".")
        if package == "django_backwave" and not module.startswith(CARRIERS):
            return f"{module}.{frame.f_code.co_qualname.partition('.<locals>')[0]}"
    return "the test"


@pytest.mark.parametrize("tasks", [[], [single]], ids=["plain", "with a limit"])
def test_an_idle_minute_takes_no_more_statements_than_it_did(monkeypatch, tasks):
    idling, sent, texts, commit = IdleWorkerHarness(), Counter(), {}, connection.commit

    def counting(execute, sql, *rest):
        sent[innermost_package_function()] += 1
        texts.setdefault(innermost_package_function(), set()).add(" ".join(sql.split())[:200])
        return execute(sql, *rest)

    def counting_commit():
        sent[innermost_package_function()] += 2  # with its BEGIN
        commit()

    monkeypatch.setattr(clock, "monotonic", lambda: idling.now)
    monkeypatch.setattr(clock, "random", lambda: 0.5)  # each wait has its mean length
    monkeypatch.setattr(registry, "tasks", lambda: tasks)  # not those of all other tests
    monkeypatch.setattr(registry, "keep_seconds_by_name", dict)
    connection.close()  # an old one would be replaced meanwhile
    with unstarted_worker() as worker:
        idling.take_over(worker)
        idling.run(START_UP)
        monkeypatch.setattr(connection, "commit", counting_commit)
        with connection.execute_wrapper(counting):
            idling.run(MINUTES)
    connection.close()  # its age was taken from the virtual clock

    found = {name: count / MINUTES for name, count in sent.most_common()}
    total, usual = sum(found.values()), sum(USUAL.values())
    changes = [
        "\n    ".join([f"{name}: {count:g}, and was {USUAL.get(name, 0):g}", *sorted(texts.get(name, ()))])
        for name, count in found.items()
        if count > USUAL.get(name, 0)
    ]
    told = [f"{total:g} statements a minute, not {usual:g}:", *changes, "Send fewer, or add these to USUAL."]
    assert total <= usual * MARGIN, "\n".join(told)
    assert total >= usual / MARGIN, f"Only {total:g} statements a minute. If all is well, USUAL is {found}."
