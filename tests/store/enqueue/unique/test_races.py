"""Keys under real races: threads with connections of their own, barriers, and open transactions."""

from __future__ import annotations

from contextlib import suppress
from threading import Barrier, Event

import pytest
from django.db import OperationalError, connection, connections, transaction

from django_backwave.base.ids import new_id
from django_backwave.core.actions import RequeueResult, RescheduleResult
from django_backwave.core.keys import Admission
from django_backwave.core.protocol import Renewal
from django_backwave.core.states import JobState
from django_backwave.models import Job, Key
from django_backwave.store.enqueue.unique import result
from django_backwave.store.maintenance import key_retention
from django_backwave.store.maintenance.retention import prune
from django_backwave.store.operate.actions import cancel, requeue
from django_backwave.store.operate.change_jobs import run_now
from django_backwave.store.running.heartbeat import renew
from tests.app.models import Entry
from tests.store.keyed_jobs import (
    UNFINISHED,
    claim_and_settle,
    claim_next,
    enqueue,
    enqueue_expecting_conflict,
    enqueue_one,
    generations,
    key_row,
    keyed_job,
)
from tests.store.races import (
    WAIT_TIMEOUT,
    has_lock_waiters,
    needs_row_locks,
    race_in_rounds,
    run_behind_transaction,
    run_concurrently,
)
from tests.store.snapshots import use_repeatable_read
from tests.support.factories import (
    LEASE,
    NOW,
    SUCCEEDED,
    WORKER,
    job_row,
    make_report,
    now_plus,
    second_connection,
    settle_reports,
)
from tests.support.processes import wait_until

pytestmark = pytest.mark.django_db(transaction=True)

THREADS = 8
ROUNDS = 6
#: A wrong order of locks shows only in some rounds.
DEADLOCK_ROUNDS = 12

NEW, RETURN, REPLACE, DUPLICATE, BUSY, TAKEN, OTHER_DATABASE, UNLATCHED = Admission


class RolledBack(Exception):
    pass


def prune_old_jobs(*, using="default"):
    return prune(keep_done=1.0, keep_dead=1.0, using=using, now=now_plus(9))


def prune_jobs_and_keys(*, using="default"):
    """Prune, then forget, as a worker does."""
    prune_old_jobs(using=using)
    key_retention.prune_keys(using=using, now=now_plus(9))


# Enqueue against enqueue.


def test_one_key_from_many_connections_is_one_job():
    """One makes the job, the others are led to it, and no caller's transaction is broken."""

    def ask(number):
        with transaction.atomic():
            landed = enqueue_one(key=f"k{number}")
            Entry.objects.create(key=str(new_id()), value="")  # the transaction goes on
        return landed

    told = race_in_rounds(ROUNDS, *[ask] * THREADS)

    for landings in zip(*told, strict=True):
        assert sorted(end.admission.value for end in landings) == ["new", *["return"] * (THREADS - 1)]
        assert len({end.job_id for end in landings}) == 1
    assert Job.objects.count() == Key.objects.count() == ROUNDS
    assert Entry.objects.count() == ROUNDS * THREADS


def test_concurrent_autocommit_enqueues_of_one_key_create_one_job():
    told = race_in_rounds(ROUNDS, *[lambda number: enqueue_one(key=f"k{number}", now=None)] * THREADS)

    for landings in zip(*told, strict=True):
        assert [end.admission for end in landings].count(NEW) == 1
    assert Job.objects.count() == ROUNDS


def test_a_new_generation_from_many_connections_is_one_job():
    """One runs it again; to the others the key is busy."""
    for number in range(ROUNDS):
        enqueue(key=f"k{number}")
        claim_and_settle()

    def ask(number):
        try:
            return enqueue(key=f"k{number}", on_conflict="new_generation")[0]
        except result.Refused as error:
            return error.landed.admission, error.landed.generation

    for answers in zip(*race_in_rounds(ROUNDS, *[ask] * THREADS), strict=True):
        assert sorted(answers, key=str) == [*[(BUSY, 2)] * (THREADS - 1), (NEW, 2)]


def test_overlapping_batches_do_not_deadlock():
    """However a batch is ordered, it locks its keys in one order."""

    def batch(order, number):
        numbers = [(n * order + number) % 17 for n in range(17)]
        with transaction.atomic():
            return enqueue(*(keyed_job(f"{number}-{n}") for n in numbers if n % order))

    told = race_in_rounds(
        DEADLOCK_ROUNDS, *[lambda number, order=order: batch(order, number) for order in (2, 3, 5, 7, 11)]
    )

    assert sum(verdict is NEW for batches in told for one in batches for verdict, _ in one)
    assert Job.objects.count() == Key.objects.count()
    assert Job.objects.values("key").distinct().count() == Job.objects.count()


def test_batch_enqueue_and_run_now_do_not_deadlock():
    """Both lock their keys in one order, also on MariaDB, which sorts UUIDs from the end."""
    batch = [f"k{number}" for number in range(30)]
    job_ids = [enqueue_one(key=key).job_id for key in batch]

    def ask(_):
        return {verdict for verdict, _ in enqueue(*map(keyed_job, batch))}

    def operate(_):
        return set(run_now(job_ids, using="default", now=NOW).values())

    told = race_in_rounds(DEADLOCK_ROUNDS, ask, ask, operate, operate)

    assert told == [
        *[[{RETURN}] * DEADLOCK_ROUNDS] * 2,
        *[[{RescheduleResult.RESCHEDULED}] * DEADLOCK_ROUNDS] * 2,
    ]


def test_cancel_then_enqueue_does_not_deadlock_with_a_concurrent_enqueue():
    """An enqueue locks the key and then the job that waits, and so must who cancels it first."""
    needs_row_locks()
    job_id = enqueue_one().job_id
    cancelled, awaited = Event(), Event()

    def begin_anew():
        with transaction.atomic():
            cancel([job_id], using="default", now=NOW)
            cancelled.set()
            assert awaited.wait(WAIT_TIMEOUT)
            return enqueue(on_conflict="new_generation")

    def ask():
        assert cancelled.wait(WAIT_TIMEOUT)
        return enqueue()

    def tell():
        assert cancelled.wait(WAIT_TIMEOUT)
        wait_until(has_lock_waiters)
        awaited.set()

    assert run_concurrently(begin_anew, ask, tell) == [[(NEW, 2)], [(RETURN, 2)], None]


def test_unrelated_keys_never_wait_for_each_other():
    """A key that exists is locked, and no gap beside it: MySQL would lock that for a secondary index."""
    needs_row_locks()
    enqueue(*(keyed_job(key) for key in "abcdefgh"))
    barrier = Barrier(2)

    def ask(*order):
        with transaction.atomic():
            for key in order:
                barrier.wait(WAIT_TIMEOUT)
                enqueue(key=key)

    run_concurrently(
        lambda: ask("b", "c5", "f", "a7", "c3", "h1"),
        lambda: ask("d", "a5", "h", "c7", "a3", "b1"),
    )

    assert Job.objects.count() == 8 + 8


def test_after_a_rollback_exactly_one_waiting_enqueue_creates_the_job():
    needs_row_locks()
    barrier = Barrier(THREADS)

    def give_up():
        with suppress(RolledBack), transaction.atomic():
            enqueue(key="k")
            barrier.wait(WAIT_TIMEOUT)
            raise RolledBack

    def ask():
        barrier.wait(WAIT_TIMEOUT)
        with transaction.atomic():
            return enqueue(key="k")

    _, *told = run_concurrently(give_up, *[ask] * (THREADS - 1))

    assert sorted(told, key=str) == [[(NEW, 1)], *[[(RETURN, 1)]] * (THREADS - 2)]
    assert generations() == [(1, JobState.READY)]


@pytest.mark.parametrize("window", ["forever", "unfinished", "pending", 60.0])
def test_enqueue_waits_for_an_uncommitted_enqueue_and_returns_its_job(window):
    told = run_behind_transaction(lambda other: enqueue(using=other), lambda: enqueue(window=window))

    assert told == [(RETURN, 1)]


# Enqueue against claim.


@pytest.mark.parametrize("on_conflict", ["return", "replace"])
def test_returned_or_replaced_job_is_not_claimable_until_the_caller_commits(on_conflict):
    """The job that sees the caller's change is the one that the caller was led to."""
    needs_row_locks()
    enqueue()
    with transaction.atomic():
        enqueue(on_conflict=on_conflict, payload='{"args":[2],"kwargs":{}}')
        with second_connection() as other:
            assert claim_next(using=other) is None

    taken = claim_next()
    assert taken.generation == 1
    assert ("[2]" in taken.payload) is (on_conflict == "replace")


@pytest.mark.only_on("mysql")
def test_stale_repeatable_read_snapshot_raises_instead_of_looping(monkeypatch):
    """In a stricter level than Django's the transaction goes on seeing a job that has not begun."""
    monkeypatch.setattr("django_backwave.store.enqueue.unique.generations.LOCK_RETRY_SECONDS", (0.0,))
    enqueue()
    with second_connection() as old:
        with connections[old].cursor() as cursor:
            use_repeatable_read(cursor, snapshot_isolation=False)
        with transaction.atomic(using=old):
            assert Job.objects.using(old).count() == 1
            claim_next()
            with pytest.raises(OperationalError, match="reads an old snapshot"):
                enqueue(using=old)
        assert enqueue(using=old) == [(RETURN, 1)]


def test_rolled_back_replace_leaves_the_original_job_claimable():
    enqueue()
    with suppress(RolledBack), transaction.atomic():
        enqueue(on_conflict="replace", payload='{"args":[2],"kwargs":{}}')
        raise RolledBack

    assert "[2]" not in claim_next().payload


def _run_while_job_is_locked(first, then, monkeypatch):
    """Return what `then` gives if it has asked for a job's lock while the transaction of `first` is open."""
    asked, answered = Event(), Event()

    def pause(_):
        asked.set()
        assert answered.wait(WAIT_TIMEOUT)

    def commit_late():
        with transaction.atomic():
            first("default")
            started.wait(WAIT_TIMEOUT)
            assert asked.wait(WAIT_TIMEOUT)
        answered.set()

    def come_second():
        started.wait(WAIT_TIMEOUT)
        return then()

    started = Barrier(2)
    monkeypatch.setattr("django_backwave.store.enqueue.unique.generations.sleep", pause)
    _, told = run_concurrently(commit_late, come_second)
    return told


@pytest.mark.parametrize("on_conflict", ["return", "new_generation", "reject", "replace"])
def test_enqueue_racing_a_claim_sees_a_started_job_and_does_not_block_renewal(on_conflict, monkeypatch):
    """A claimed job counts as started, and is renewed even while the caller's transaction is open."""
    needs_row_locks()
    landed = enqueue_one()
    taken = []

    def ask():
        with transaction.atomic():
            try:
                told = enqueue_one(on_conflict=on_conflict).admission
            except result.Refused as error:
                told = error.landed.admission
            with second_connection("worker") as worker:
                held = {taken[0].key: None}
                [renewed] = renew(held, worker=WORKER, lease=LEASE, using=worker, now=NOW).values()
                return told, renewed

    if on_conflict in ("new_generation", "reject"):  # these hold nothing, and so wait for nothing
        taken.append(claim_next())
        told = ask()
    elif connection.vendor == "mysql":  # it waits there without a lock, which it could not give back
        told = _run_while_job_is_locked(lambda other: taken.append(claim_next(using=other)), ask, monkeypatch)
    else:
        told = run_behind_transaction(lambda other: taken.append(claim_next(using=other)), ask)

    expected = {"return": RETURN, "new_generation": BUSY, "reject": DUPLICATE, "replace": BUSY}
    assert told == (expected[on_conflict], Renewal.RENEWED)
    assert job_row(taken[0]).pk == landed.job_id


def test_replace_racing_a_claim_either_changes_the_payload_or_is_busy():
    """Whoever is told that it was replaced has replaced what runs."""
    for number in range(ROUNDS):
        enqueue(key=f"k{number}", queue=f"queue-{number}")

    def replace(number):
        changes = {"key": f"k{number}", "queue": f"queue-{number}", "payload": '{"args":[2],"kwargs":{}}'}
        try:
            return enqueue(on_conflict="replace", **changes)[0][0]
        except result.Refused as error:
            return error.landed.admission

    told, claims = race_in_rounds(ROUNDS, replace, lambda number: claim_next(f"queue-{number}"))

    for number, (verdict, taken) in enumerate(zip(told, claims, strict=True)):
        taken = taken or claim_next(f"queue-{number}")  # a claim passes over what is being replaced
        assert verdict in (REPLACE, BUSY)
        assert ("[2]" in taken.payload) is (verdict is REPLACE)


# Enqueue against the pruner.


def test_prune_skips_a_job_whose_key_is_locked():
    """It waits for nobody; what it leaves it takes the next time."""
    needs_row_locks()
    enqueue(*(keyed_job(key) for key in "abc"))
    for _ in "abc":
        claim_and_settle()
    with transaction.atomic():
        assert enqueue(key="b") == [(RETURN, 1)]
        with second_connection() as other:
            assert prune_old_jobs(using=other) == 2

    assert generations("b") == [(1, JobState.SUCCEEDED)]
    assert prune_old_jobs() == 1
    assert key_row("b").settled_as == JobState.SUCCEEDED


def test_prune_keys_skips_a_locked_key():
    needs_row_locks()
    enqueue(*(keyed_job(key, window="unfinished") for key in "abcde"))
    for _ in "abcde":
        claim_and_settle()
    assert prune_old_jobs() == 5
    with transaction.atomic():
        assert enqueue(key="c", window="unfinished") == [(NEW, 2)]
        with second_connection() as other:
            assert key_retention.prune_keys(using=other, now=now_plus(9)) == 4
            assert key_retention.prune_idle_keys(0.0, using=other, now=now_plus(9)) == 0

    assert key_row("c").generation == 2
    assert key_retention.prune_keys(using="default", now=now_plus(9)) == 0


def test_enqueue_during_a_job_prune_returns_the_final_state():
    enqueue()
    claim_and_settle()

    landed = run_behind_transaction(lambda other: prune_old_jobs(using=other), enqueue_one)

    assert (landed.admission, landed.settled_as) == (RETURN, JobState.SUCCEEDED)


def test_enqueue_during_a_key_prune_restarts_at_generation_one():
    enqueue(window="unfinished")
    claim_and_settle()
    prune_old_jobs()

    told = run_behind_transaction(lambda other: key_retention.prune_keys(using=other, now=NOW), enqueue)

    assert told == [(NEW, 1)]
    assert generations() == [(1, JobState.READY)]


@pytest.mark.slow
def test_forever_key_returns_its_job_while_racing_the_pruner():
    """A key that is unique for ever leads to its generation, whatever of it is left."""
    enqueue(*(keyed_job(f"k{number}") for number in range(ROUNDS)))
    for _ in range(ROUNDS):
        claim_and_settle()

    found, again, *_ = race_in_rounds(
        ROUNDS, *[lambda number: enqueue_one(key=f"k{number}")] * 2, *[lambda _: prune_jobs_and_keys()] * 2
    )

    for landed in (*found, *again):
        assert (landed.admission, landed.generation, landed.settled_as) == (RETURN, 1, JobState.SUCCEEDED)
    assert Key.objects.count() == ROUNDS


@pytest.mark.slow
def test_enqueues_racing_a_key_prune_create_exactly_one_job():
    """A key whose window is over is forgotten, or has its next generation; never both, never two jobs."""
    enqueue(*(keyed_job(f"k{number}", window="unfinished") for number in range(ROUNDS)))
    for _ in range(ROUNDS):
        claim_and_settle()

    told = race_in_rounds(
        ROUNDS,
        *[lambda number: enqueue(key=f"k{number}", window="unfinished")[0]] * 3,
        *[lambda _: prune_jobs_and_keys()] * 2,
    )

    for number, answers in enumerate(zip(*told[:3], strict=True)):
        assert sorted(verdict.value for verdict, _ in answers) == ["new", "return", "return"]
        [generation] = {generation for _, generation in answers}
        assert key_row(f"k{number}").generation == generation
        unfinished = Job.objects.filter(key=f"k{number}", state__in=UNFINISHED)
        assert [job.generation for job in unfinished] == [generation]


# Requeue against enqueue.


def test_exactly_one_of_a_racing_requeue_and_new_generation_succeeds():
    """One of both goes on; the other is told that the key is busy."""
    firsts = [enqueue_one(key=f"k{number}").job_id for number in range(ROUNDS)]
    cancel(firsts, using="default", now=NOW)

    def send_back(number):
        return requeue([firsts[number]], using="default", now=NOW)[firsts[number]]

    def ask(number):
        try:
            return enqueue(key=f"k{number}", on_conflict="new_generation")[0][0]
        except result.Refused as error:
            return error.landed.admission

    told = race_in_rounds(ROUNDS, send_back, ask)

    for number, (sent_back, asked) in enumerate(zip(*told, strict=True)):
        assert (sent_back, asked) in [(RequeueResult.REQUEUED, BUSY), (RequeueResult.KEY_BUSY, NEW)]
        assert Job.objects.filter(key=f"k{number}", state__in=UNFINISHED).count() == 1


def test_enqueue_during_an_uncommitted_requeue_returns_the_requeued_job():
    first = enqueue_one().job_id
    cancel([first], using="default", now=NOW)

    told = run_behind_transaction(
        lambda other: requeue([first], using=other, now=NOW), lambda: enqueue(window="unfinished")
    )

    assert told == [(RETURN, 1)]


def test_requeue_during_an_uncommitted_enqueue_returns_key_busy():
    first = enqueue_one().job_id
    cancel([first], using="default", now=NOW)

    told = run_behind_transaction(
        lambda other: enqueue(window="unfinished", using=other),
        lambda: requeue([first], using="default", now=NOW),
    )

    assert told == {first: RequeueResult.KEY_BUSY}


# Enqueue against an outcome and a cancel.


def test_new_generation_racing_a_settle_is_either_created_or_busy():
    """It begins once the last is settled, and is refused before that."""
    for number in range(ROUNDS):
        enqueue(key=f"k{number}", queue=f"queue-{number}")
    running = [claim_next(f"queue-{number}") for number in range(ROUNDS)]

    def ask(number):
        try:
            options = {"key": f"k{number}", "queue": f"queue-{number}"}
            return enqueue(on_conflict="new_generation", **options)[0]
        except result.Refused as error:
            return error.landed.admission, error.landed.generation

    told, _ = race_in_rounds(
        ROUNDS, ask, lambda number: settle_reports(make_report(running[number], SUCCEEDED))
    )

    assert set(told) <= {(BUSY, 1), (NEW, 2)}
    for number, (verdict, _) in enumerate(told):
        first, *second = generations(f"k{number}")
        assert first == (1, JobState.SUCCEEDED)
        assert second == ([(2, JobState.READY)] if verdict is NEW else [])


def test_cancel_waits_for_an_uncommitted_enqueue_that_returned_the_job():
    """Then it cancels it, and a later enqueue is told so."""
    first = enqueue_one().job_id

    run_behind_transaction(
        lambda other: enqueue(using=other), lambda: cancel([first], using="default", now=NOW)
    )

    assert generations() == [(1, JobState.CANCELLED)]
    assert enqueue_expecting_conflict(on_conflict="reject").settled_as is JobState.CANCELLED
