"""Run again: settled work as the next generation of its key, once, whoever asks at the same time."""

from __future__ import annotations

import pytest
from django.db import transaction

from django_backwave import operations
from django_backwave.base.ids import new_id
from django_backwave.core.actions import RequeueResult, RunAgain, RunAgainResult
from django_backwave.core.keys import Intent, OnConflict, Window
from django_backwave.core.policy import Backoff
from django_backwave.core.states import TERMINAL, JobState
from django_backwave.models import Action, Job, Key, Tag
from django_backwave.store.enqueue.unique import existing_jobs, keys
from django_backwave.store.operate import actions
from django_backwave.store.operate.run_again import run_again
from tests.store.operate.support import newest_generation
from tests.store.races import race_in_rounds, run_behind_transaction, run_concurrently
from tests.support.factories import (
    LEASE,
    NOW,
    WORKER,
    claim,
    job_row,
    make_report,
    new_job,
    now_plus,
    ready_job,
    second_connection,
    settle_reports,
    snapshot_tables,
)

pytestmark = pytest.mark.django_db
committing = pytest.mark.django_db(transaction=True)

ENQUEUED, NO_KEY, BUSY, TAKEN, _ = RunAgainResult
ROUNDS = 20


def run_jobs_again(*jobs, now=NOW, using="default", **options):
    return run_again([job.pk for job in jobs], using=using, now=now, **options)


def snapshot_database():
    return [
        *snapshot_tables(),
        *(list(model.objects.order_by("pk").values()) for model in (Key, Tag, Action)),
    ]


@pytest.mark.parametrize("state", sorted(TERMINAL))
def test_run_again_copies_a_finished_job_as_the_next_generation(state):
    old = newest_generation(
        state=state,
        queue="mail",
        priority=5,
        payload='{"args":[1e22,"caf\\u00e9"],"kwargs":{"b":1,"a":2}}',
        max_attempts=7,
        backoff=Backoff(base=9, cap=90, jitter=0.25),
        lease_seconds=12.5,
        timeout_seconds=3.5,
        headers='{"tenant":"north"}',
        tags=(("customer", "7"), ("", "vip")),
        expires=now_plus(5),
        schema="receipt/2",
    )
    before = job_row(old)

    said = run_jobs_again(old, now=now_plus(60))

    [new] = Job.objects.exclude(pk=old.pk)
    assert said == {old.pk: RunAgain(ENQUEUED, new.pk, 2)}
    assert (new.state, new.key, new.generation) == (JobState.READY, "receipt:7", 2)
    assert (new.enqueued_at, new.due_at, new.expires_at) == (now_plus(60), now_plus(60), None)
    assert (new.attempt, new.failures, new.started_at, new.finished_at) == (0, 0, None, None)
    same = ("name", "queue", "priority", "payload", "headers", "schema", "max_attempts")
    numbers = ("backoff_base", "backoff_cap", "backoff_jitter", "lease_seconds", "timeout_seconds")
    for column in (*same, *numbers):
        assert getattr(new, column) == getattr(old, column), column
    assert sorted(Tag.objects.filter(job=new).values_list("key", "value")) == [("", "vip"), ("customer", "7")]
    assert (job_row(old).state, job_row(old).payload) == (before.state, before.payload)
    assert (Key.objects.get().generation, Key.objects.get().job_id) == (2, new.pk)


def test_run_again_copies_the_payload_verbatim():
    """What another JSON encoder would write differently must come out as it went in."""
    text = '{"args": [ 1e22, 0.10, "\\u00e9/\\/" ],"kwargs":{"z":1,"a":2}}'
    old = newest_generation(payload=text)

    run_jobs_again(old)

    [taken, *_] = claim("default", 9, worker=WORKER, lease=LEASE, using="default", now=NOW)
    assert taken.payload == text
    assert (taken.logical_key, taken.generation) == ("receipt:7", 2)


def test_run_again_records_an_action_for_the_old_and_new_job():
    old = newest_generation()

    [said] = run_jobs_again(old, actor="7 anna").values()

    assert list(Action.objects.order_by("pk").values_list("verb", "actor", "job_id", "result")) == [
        ("run_again", "7 anna", old.pk, f"generation 2, job {said.job_id}"),
        ("run_again", "7 anna", said.job_id, f"of generation 1, job {old.pk}"),
    ]


def test_without_an_actor_nothing_is_recorded():
    run_jobs_again(newest_generation())

    assert Action.objects.count() == 0


def test_a_job_without_a_key_is_refused():
    job = ready_job(state=JobState.SUCCEEDED)
    before = snapshot_database()

    assert run_jobs_again(job, actor="7 anna") == {job.pk: RunAgain(NO_KEY)}
    assert snapshot_database() == before


@pytest.mark.parametrize("state", [state for state in JobState if state not in TERMINAL and state != 2])
def test_run_again_returns_busy_with_the_unfinished_generation(state):
    old = newest_generation()
    newer = newest_generation(state=state)
    before = snapshot_database()

    assert run_jobs_again(old, newer, actor="7 anna") == dict.fromkeys(
        [old.pk, newer.pk], RunAgain(BUSY, newer.pk, 2)
    )
    assert snapshot_database() == before


def test_run_again_of_a_running_job_returns_busy():
    job = newest_generation(state=JobState.READY)
    claim("default", 1, worker=WORKER, lease=LEASE, using="default", now=NOW)

    assert run_jobs_again(job) == {job.pk: RunAgain(BUSY, job.pk, 1)}


def test_requeued_older_generation_blocks_run_again():
    old = newest_generation(state=JobState.DEAD_LETTERED)
    newer = newest_generation()
    assert actions.requeue([old.pk], using="default", now=NOW) == {old.pk: RequeueResult.REQUEUED}

    assert run_jobs_again(newer) == {newer.pk: RunAgain(BUSY, old.pk, 1)}


def test_requeue_after_run_again_returns_key_busy():
    old = newest_generation(state=JobState.DEAD_LETTERED)
    run_jobs_again(old)

    assert actions.requeue([old.pk], using="default", now=NOW) == {old.pk: RequeueResult.KEY_BUSY}


def test_run_again_of_several_generations_copies_only_the_newest():
    first, second = (
        newest_generation(payload='{"args":[1],"kwargs":{}}'),
        newest_generation(payload='{"args":[2],"kwargs":{}}'),
    )
    other = newest_generation("receipt:8")

    said = run_jobs_again(first, second, other, ready_job(), actor="7 anna")

    new = said[second.pk]
    assert (new.result, new.generation) == (ENQUEUED, 3)
    assert said[first.pk] == RunAgain(BUSY, new.job_id, 3)
    assert (said[other.pk].result, said[other.pk].generation) == (ENQUEUED, 2)
    assert Job.objects.get(pk=new.job_id).payload == {"args": [2], "kwargs": {}}
    assert Action.objects.count() == 4


def test_same_key_in_two_queues_is_handled_independently():
    here, there = newest_generation(queue="here"), newest_generation(queue="there", state=JobState.READY)

    said = run_jobs_again(here, there)

    assert [said[job.pk].result for job in (here, there)] == [ENQUEUED, BUSY]


def test_keys_compare_byte_for_byte():
    lower, upper = newest_generation("order:a"), newest_generation("order:A", state=JobState.READY)

    said = run_jobs_again(lower, upper)

    assert [said[job.pk].result for job in (lower, upper)] == [ENQUEUED, BUSY]


def test_run_again_ignores_unknown_ids():
    assert run_again([new_id()], using="default") == {}
    assert run_again([], using="default") == {}


def test_run_again_returns_taken_if_another_job_name_now_has_the_key():
    old = newest_generation(window=Window.UNFINISHED, how=OnConflict.RETURN)
    other = newest_generation(window=Window.UNFINISHED, how=OnConflict.RETURN, name="shop.other")
    before = snapshot_database()

    assert run_jobs_again(old) == {old.pk: RunAgain(TAKEN, other.pk, 2)}
    assert snapshot_database() == before

    renamed = frozenset({"shop.send_receipt", "shop.other"})
    [said] = run_jobs_again(old, names=lambda _name: renamed).values()
    assert (said.result, said.generation) == (ENQUEUED, 3)


@pytest.mark.parametrize(
    ("window", "until"),
    [
        (Window.FOREVER, None),
        (Window.UNFINISHED, now_plus(1000)),
        (Window.PENDING, now_plus(1000)),
        (3600.0, now_plus(4600)),
    ],
)
def test_run_again_keeps_the_keys_window_length(window, until):
    job = newest_generation(window=window)

    assert run_jobs_again(job, now=now_plus(1000))[job.pk].result is ENQUEUED

    assert Key.objects.get().forget_at == until


def test_unfinished_job_blocks_run_again_even_after_its_window():
    job = newest_generation(window=60.0, state=JobState.READY)

    assert run_jobs_again(job, now=now_plus(3600)) == {job.pk: RunAgain(BUSY, job.pk, 1)}


def test_run_again_works_after_the_newest_generation_was_pruned():
    old = newest_generation()
    newest = newest_generation()
    existing_jobs.record_final_states([newest.pk], using="default")
    newest.delete()

    [said] = run_jobs_again(old).values()

    assert (said.result, said.generation) == (ENQUEUED, 3)
    assert Key.objects.get().settled_as is None


def test_run_again_rolls_back_with_the_callers_transaction():
    old = newest_generation()
    before = snapshot_database()

    with pytest.raises(RuntimeError), transaction.atomic():
        assert run_jobs_again(old, actor="7 anna")[old.pk].result is ENQUEUED
        raise RuntimeError

    assert snapshot_database() == before


def test_operations_run_again_accepts_string_ids_and_rejects_malformed_ones():
    """The same, without a clock of one's own, with ids as strings; a handler that no code has is fine."""
    old = newest_generation(now=None)

    [said] = operations.run_again([str(old.pk)], actor="7 anna").values()

    assert said == operations.RunAgain(operations.RunAgainResult.ENQUEUED, said.job_id, 2)
    assert job_row(Job(pk=said.job_id)).due_at >= old.enqueued_at
    with pytest.raises(ValueError, match="A job's id is a UUID"):
        operations.run_again(["x"])


def test_the_number_of_statements_does_not_grow(django_assert_max_num_queries):
    jobs = [newest_generation(f"receipt:{n}", tags=(("", "vip"),)) for n in range(20)]

    with django_assert_max_num_queries(25):
        said = run_jobs_again(*jobs, actor="7 anna")

    assert {each.result for each in said.values()} == {ENQUEUED}


# Races, on real connections.


@committing
def test_concurrent_run_again_calls_create_one_generation():
    olds = [newest_generation(f"k:{number}", now=None) for number in range(ROUNDS)]

    def press(number):
        return operations.run_again([olds[number].pk], actor="7 anna")[olds[number].pk]

    for said in zip(*race_in_rounds(ROUNDS, press, press), strict=True):
        assert {each.result for each in said} == {ENQUEUED, BUSY}
        assert len({each.job_id for each in said}) == 1, "the other one is told which it is"
    assert Job.objects.count() == Job.objects.filter(generation__lte=2).count() == 2 * ROUNDS


@committing
def test_concurrent_run_again_in_opposite_key_order_does_not_deadlock():
    jobs = [newest_generation(f"k:{n}", now=None) for n in range(10)]

    said = run_concurrently(
        lambda: run_jobs_again(*jobs, now=None), lambda: run_jobs_again(*reversed(jobs), now=None)
    )

    for job in jobs:
        assert {each[job.pk].result for each in said} == {ENQUEUED, BUSY}
    assert Job.objects.count() == 20


@committing
def test_run_again_racing_an_enqueue_creates_one_generation():
    old = newest_generation(now=None)

    def enqueue():
        job = new_job(
            intent=Intent(old.key, OnConflict.RETURN, Window.UNFINISHED, frozenset({old.name})), name=old.name
        )
        return keys.enqueue([job], using="default")[0].job_id

    one, other = run_concurrently(enqueue, lambda: run_jobs_again(old, now=None)[old.pk].job_id)

    assert one == other
    assert Job.objects.count() == 2


@committing
def test_exactly_one_of_a_racing_requeue_and_run_again_succeeds():
    olds = [newest_generation(f"k:{n}", now=None, state=JobState.DEAD_LETTERED) for n in range(ROUNDS)]

    requeued, run = race_in_rounds(
        ROUNDS,
        lambda n: actions.requeue([olds[n].pk], using="default")[olds[n].pk],
        lambda n: run_jobs_again(olds[n], now=None)[olds[n].pk].result,
    )

    assert set(zip(requeued, run, strict=True)) <= {
        (RequeueResult.REQUEUED, BUSY),
        (RequeueResult.KEY_BUSY, ENQUEUED),
    }
    assert Job.objects.filter(state=JobState.READY).count() == ROUNDS


@committing
def test_run_again_waits_for_an_uncommitted_enqueue_and_returns_busy():
    old = newest_generation(now=None)

    def begin(alias):
        newest_generation(state=JobState.READY, now=None, using=alias)

    said = run_behind_transaction(begin, lambda: run_jobs_again(old, now=None))

    newer = Job.objects.get(generation=2)
    assert said == {old.pk: RunAgain(BUSY, newer.pk, 2)}


@committing
def test_new_generation_is_invisible_before_commit():
    old = newest_generation(now=None)

    with second_connection() as other:
        with transaction.atomic():
            said = run_jobs_again(old, now=None)[old.pk]
            assert Job.objects.using(other).count() == 1
        assert Job.objects.using(other).filter(pk=said.job_id).exists()


@committing
def test_new_generation_can_be_claimed_settled_and_run_again():
    old = newest_generation(now=None)
    said = run_jobs_again(old, now=None)[old.pk]

    [taken] = claim("default", 9, worker=WORKER, lease=LEASE, using="default")
    settle_reports(make_report(taken), now=None)

    assert taken.job_id == said.job_id
    assert job_row(taken).state == JobState.SUCCEEDED
    assert run_jobs_again(job_row(taken), now=None)[taken.job_id].generation == 3
