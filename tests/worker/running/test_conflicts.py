"""What becomes of atomic work that conflicts, or whose success isn't copied."""

import threading
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from unittest import mock

import pytest
from django.contrib.auth.models import Group
from django.db import OperationalError, connection, connections, transaction
from django.db.models import F

from django_backwave import job
from django_backwave.core.outcome import CONFLICT_CAUSE
from django_backwave.core.states import JobState
from django_backwave.models import Job, Latch, Mark
from django_backwave.store.database import failpoint
from django_backwave.testing import run_jobs
from django_backwave.worker.running import project_level
from tests.app.models import Account, Entry
from tests.docs.conftest import empty_registries  # noqa: F401
from tests.store.isolation_levels import connected_at, execute
from tests.support.factories import second_connection
from tests.support.processes import wait_until

pytestmark = [
    pytest.mark.only_on("postgres", "mysql"),
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("empty_registries"),
]

#: What the handlers below do in their atomic work. Each test sets it.
work = mock.Mock()


def in_job():
    work()


def in_block(context):
    with context.atomic():
        work()


def in_step(context):
    with suppress(Exception):  # a conflict must not look like the step's failure
        context.step("work", work, atomic=True)


def in_loop(context):
    # Not the accounts: MariaDB locks the loop's own row, so no rival could change it.
    context.each("work", Group.objects.all(), lambda _: work(), atomic=True)


KINDS = {
    "job": (in_job, {"atomic": True}),
    "block": (in_block, {"takes_context": True}),
    "step": (in_step, {"takes_context": True, "steps": ["work"]}),
    "loop": (in_loop, {"takes_context": True, "steps": ["work"]}),
}


def run(kind, function, **options):
    """Run a function as atomic work until no job is due, and return the attempts' outcomes."""
    handler, needed = KINDS[kind]
    work.side_effect = lambda: function() and None
    job(name="shop.book", **needed, **options)(handler).enqueue()
    return [each.outcome for each in run_jobs(raise_errors=False)]


@pytest.fixture(autouse=True)
def _account(transactional_db, monkeypatch):
    Account.objects.create(cents=0)
    Group.objects.create(name="customers")
    monkeypatch.setattr(project_level, "MAX_PAUSE_SECONDS", 0.0)
    work.reset_mock()
    yield
    failpoint.disarm()


@pytest.fixture
def other(_account):
    """Put the test's connection at REPEATABLE READ, and give another alias."""
    with second_connection() as alias, connected_at("REPEATABLE READ"):
        yield alias


def deposit(other=None, *, conflicts=0):
    """Add a cent. In the first calls, another transaction adds 100 between the read and the write."""
    account = Account.objects.get()
    if work.call_count <= conflicts:
        Account.objects.using(other).update(cents=F("cents") + 100)
    account.cents += 1
    account.save()


def balance():
    return Account.objects.get().cents


@pytest.mark.parametrize("kind", KINDS)
class TestEachKind:
    def test_a_conflict_runs_it_again_without_a_failure(self, other, kind):
        outcomes = run(kind, partial(deposit, other, conflicts=3), max_attempts=2)

        assert outcomes == ["released"] * 3 + ["succeeded"]
        assert balance() == 301
        assert Job.objects.get().failures == 0

    def test_a_conflict_that_it_catches_runs_it_again_too(self, other, kind):
        def catch():
            with suppress(OperationalError), transaction.atomic():
                deposit(other, conflicts=1)
            Entry.objects.create(key=f"call {work.call_count}")

        assert run(kind, catch) == ["released", "succeeded"]
        assert list(Entry.objects.values_list("key", flat=True)) == ["call 2"]

    def test_endless_conflicts_end_as_failures(self, other, kind, monkeypatch):
        monkeypatch.setattr(project_level, "MAX_FREE_CONFLICTS", 4)

        outcomes = run(kind, partial(deposit, other, conflicts=999), max_attempts=2)

        assert outcomes == ["released"] * 4 + ["failed"]
        Job.objects.update(due_at=datetime(2000, 1, 1, tzinfo=UTC))
        run_jobs(raise_errors=False)
        assert Job.objects.get().state in (JobState.DEAD_LETTERED, JobState.SUCCEEDED)  # the step's is caught
        assert work.call_count == 6


def test_a_conflict_in_a_block_that_must_not_start_again_is_a_failure(other):
    assert run("block", partial(deposit, other, conflicts=1), max_attempts=1) == ["failed"]
    assert balance() == 100


def test_a_loop_that_advances_may_conflict_any_number_of_times(other, monkeypatch):
    monkeypatch.setattr(project_level, "MAX_FREE_CONFLICTS", 1)
    Group.objects.bulk_create([Group(name=f"group {number}") for number in range(3)])
    Entry.objects.create(key="shared")

    def conflict_once_for_each_row():
        entry = Entry.objects.get()
        if work.call_count % 2:
            Entry.objects.using(other).update(value=work.call_count)
        entry.save()

    assert run("loop", conflict_once_for_each_row) == ["released"] * 4 + ["succeeded"]


def test_a_step_resets_the_failures_as_soon_as_it_has_committed(other):
    seen = []

    def fail_at_first():
        if work.call_count == 1:
            raise ValueError
        transaction.on_commit(lambda: seen.append((Job.objects.get().failures, Mark.objects.count())))

    assert run("step", fail_at_first) == ["failed"]
    Job.objects.update(due_at=datetime(2000, 1, 1, tzinfo=UTC))
    run_jobs()

    assert seen == [(0, 1)]


@pytest.mark.only_on("postgres")
def test_a_conflict_at_the_commit_runs_the_job_again(other):
    def skew():
        execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        Entry.objects.count()
        deposit()

    def commit_the_other_half():
        failpoint.disarm()
        with transaction.atomic(using=other), connections[other].cursor() as cursor:
            cursor.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
            Entry.objects.using(other).create(key="seen", value=Account.objects.using(other).get().cents)

    failpoint.arm("permit: used", commit_the_other_half)

    assert run("job", skew) == ["released", "succeeded"]
    assert balance() == 1
    assert Job.objects.get().attempts.get(number=1).message == CONFLICT_CAUSE


@pytest.mark.parametrize("kind", ["job", "block"])
def test_the_settle_writes_a_success_whose_copy_has_failed(other, kind):
    callback = mock.Mock()

    def deposit_with_callback():
        deposit()
        transaction.on_commit(callback)

    failpoint.arm("permit: committed", mock.Mock(side_effect=OperationalError("the connection is lost")))

    assert run(kind, deposit_with_callback) == ["succeeded"]
    assert (Job.objects.get().state, balance(), callback.call_count) == (JobState.SUCCEEDED, 1, 1)


@pytest.mark.parametrize("is_hidden_by_pooler", [False, True])
def test_a_job_does_not_succeed_if_a_failover_has_lost_its_commit(other, is_hidden_by_pooler):
    def fail_over():
        Mark.objects.using(other).update(done_at=None, result=None, detail=None)
        if not is_hidden_by_pooler:
            raise OperationalError("the connection is lost")

    failpoint.arm("permit: committed", fail_over)

    assert run("job", deposit) == ["failed"]


@pytest.mark.only_on("mysql")
@pytest.mark.parametrize("kind", ["job", "block", "loop"])
def test_a_caught_deadlock_commits_nothing_at_read_committed(kind):
    first, second = Entry.objects.create(key="first"), Entry.objects.create(key="second")
    has_second = threading.Event()

    def lock(entry):
        return Entry.objects.select_for_update().get(pk=entry.pk)

    def rival():
        with transaction.atomic():
            # The server rolls back the transaction that has written less.
            Entry.objects.bulk_create([Entry(key=f"rival {number}") for number in range(50)])
            lock(second)
            has_second.set()
            lock(first)
        connection.close()

    def debit_and_credit():
        Entry.objects.create(key="debit")
        lock(first)
        thread = threading.Thread(target=rival)
        thread.start()
        wait_until(has_second.is_set)
        with suppress(OperationalError):
            lock(second)
        thread.join()
        Entry.objects.create(key="credit")

    assert run(kind, debit_and_credit) == ["failed"]
    assert not Entry.objects.filter(key__in=["debit", "credit"]).exists()


def wait_for_other_job(context):
    context.wait_for("wait", lambda: work(context.job_id))


def test_a_circular_wait_that_the_snapshot_hides_is_refused(other):
    part = job(name="shop.part")(in_job).using(run_after=datetime(2999, 1, 1, tzinfo=UTC)).enqueue()

    def return_part_that_begins_to_wait(job_id):
        Account.objects.count()  # takes the snapshot
        Latch.objects.using(other).create(parent_id=job_id, child_id=part.id, if_failed="wait")
        return part

    work.side_effect = return_part_that_begins_to_wait
    waiting = job(name="shop.wait", takes_context=True, steps=["wait"])(wait_for_other_job).enqueue()

    run_jobs(raise_errors=False)

    row = Job.objects.get(pk=waiting.id)
    assert row.state == JobState.DEAD_LETTERED
    assert "waits for this job" in row.cause
