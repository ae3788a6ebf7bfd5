"""G15: no more jobs hold a lease or start than their limit allows, no place is lost, and lanes take turns."""

import pytest
from django.db import transaction

import django_backwave
from django_backwave import JobState, enqueue_many, operations
from django_backwave.core.bounds import LAST_ATTEMPT
from django_backwave.core.outcome import Released, Snoozed
from django_backwave.core.protocol import SettleVerdict
from django_backwave.models import Job, Lease, Limit, Place
from django_backwave.store.limits import gates
from django_backwave.store.maintenance.expire import expire, expire_waiting
from tests.store.latches.support import (
    FATAL,
    enqueue_job,
    finish_job,
    job_states,
    settle_job,
    sweep,
    virtual_now,
)
from tests.store.limits.handlers import alone, both, export, free, pull, push, resize, text
from tests.store.limits.support import (
    ManualWorker,
    before_next_start,
    enqueue_for_tenants,
    redefined_task,
    start_jobs,
    tenants_of,
)
from tests.store.races import rows_locked
from tests.support.factories import FAILED, LEASE, SUCCEEDED, job_row, now_plus, ready_job, second_connection

pytestmark = [
    pytest.mark.guarantee("G15"),
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("clock"),
]


def test_concurrency_limit_is_shared_across_job_names_tenants_and_queues():
    enqueue_for_tenants(push, "ab")
    enqueue_for_tenants(pull.using(queue_name="other"), "cd")
    free.enqueue()

    assert [job.name for job in ManualWorker().claim().jobs] == ["free"]
    assert [len(start_jobs(queue=queue)) for queue in ("default", "other", "other")] == [2, 1, 0]


def test_limit_with_each_counts_concurrency_per_tenant():
    enqueue_for_tenants(export, "aaabbAäc")

    assert sorted(tenants_of(start_jobs())) == list("Aabcä")
    assert start_jobs() == []


@pytest.mark.parametrize("outcome", [SUCCEEDED, FAILED, FATAL, Snoozed(5), Released()])
def test_every_outcome_lets_exactly_one_more_limited_job_start(outcome):
    enqueue_for_tenants(push, "a" * 9)
    job = start_jobs()[0]
    settle_job(job, outcome)
    assert len(start_jobs()) == 1
    settle_job(job, outcome)

    assert start_jobs() == []


def test_lapsed_lease_keeps_its_place_until_a_sweep_because_it_may_be_renewed_late(clock):
    export.enqueue()
    [first] = start_jobs()
    export.enqueue()
    clock.advance(seconds=10 * LEASE)

    assert start_jobs() == []
    assert first.job_id in Lease.objects.expired(virtual_now()).values_list("pk", flat=True)


def test_expired_lease_frees_the_limit_and_the_retry_has_a_higher_fencing_number(clock):
    export.enqueue()
    [first] = start_jobs()
    clock.advance(seconds=LEASE)
    expire(jitter=float, using="default", now=virtual_now())
    clock.advance(seconds=LEASE)
    assert ManualWorker().claim().jobs == []
    [second] = start_jobs()
    export.enqueue()

    assert (second.job_id, second.attempt) == (first.job_id, 2)
    assert second.fencing_number > first.fencing_number
    assert (settle_job(first), start_jobs()) == (SettleVerdict.STALE, [])


def test_fencing_numbers_increase_at_the_same_timestamp_and_after_a_prune(clock):
    enqueue_for_tenants(export, "aaa")
    numbers, pruned = [], []
    for days in (0, 2, 0):
        [job] = start_jobs()
        numbers.append(job.fencing_number)
        assert gates.prune(using="default", now=now_plus(10**6)) == 0
        settle_job(job)
        if days:
            clock.advance(days=days)
        pruned.append(gates.prune(using="default"))

    assert (numbers, pruned) == (sorted(set(numbers)), [0, 1, 0])


@pytest.mark.parametrize(("task", "allowed"), [(push, 3), (text, 2)], ids=["places", "pace"])
def test_racing_workers_do_not_exceed_a_limit(task, allowed):
    enqueue_many(task, [((), {})] * 9)
    with before_next_start(start_jobs):
        assert start_jobs() == []

    assert Job.objects.filter(state=JobState.RUNNING).count() == allowed


def test_job_with_several_limits_obeys_all_of_them():
    enqueue_for_tenants(both, "aaaa")
    assert tenants_of(start_jobs()) == "aa"
    enqueue_for_tenants(both, "bbb")
    enqueue_for_tenants(alone, "zz")
    jobs = start_jobs()
    assert (len(jobs), tenants_of(jobs).count("b") <= 2, start_jobs()) == (3, True, [])
    settle_job(jobs[0])

    assert len(start_jobs()) == 1


def test_losing_the_race_for_one_limit_takes_no_capacity_from_the_other():
    enqueue_for_tenants(both, "ab")
    enqueue_for_tenants(alone.using(queue_name="other"), "z" * 5)
    with before_next_start(lambda: start_jobs(queue="other")):
        assert start_jobs() == []

    assert list(Job.objects.filter(state=JobState.RUNNING).values_list("name", flat=True)) == ["alone"] * 5
    assert not Place.objects.filter(gate__startswith="per tenant", job_id__isnull=False).exists()


def test_rate_limit_is_not_consumed_while_another_limit_blocks_the_job(clock):
    limit = django_backwave.Limit
    task = redefined_task(free, limit=(limit("minute", starts=2, per=60), limit("hour", starts=30, per=3600)))
    enqueue_for_tenants(task, "a" * 20)
    hand, count = ManualWorker([task]), 0
    for _ in range(20):
        count += len(hand.start())
        clock.advance(seconds=30)

    assert count == 7  # the hour's burst of 3, and then 28 an hour
    assert [Limit.objects.get(pk=each).takes for each in ("minute", "hour")] == [7, 7]


def test_job_in_another_limits_lane_still_obeys_its_own_limit():
    enqueue_for_tenants(push, "a")
    enqueue_for_tenants(export, "aa")
    Job.objects.update(lane="crm/a")

    assert sorted(each.name for each in start_jobs()) == ["export", "push"]
    assert Job.objects.get(state=JobState.WAITING).lane == "export/tenant:a"


def test_raising_at_once_starts_more_jobs_and_lowering_it_lets_jobs_finish():
    enqueue_for_tenants(push, "a" * 20)
    jobs = start_jobs()
    operations.set_limit("crm", at_once=5)
    jobs += start_jobs()
    operations.set_limit("crm", at_once=1)

    assert [settle_job(job) and len(start_jobs()) for job in jobs] == [0, 0, 0, 0, 1]


def test_no_period_sees_more_starts_than_allowed(clock):
    enqueue_many(text, [((), {})] * 100)
    counts = []
    for _ in range(60):
        counts.append(len(start_jobs()))
        clock.advance(seconds=0.05)

    assert max(sum(counts[first : first + 20]) for first in range(40)) == 20
    assert sum(counts) > 54


@pytest.mark.parametrize("task", [push, export, resize], ids=["shared", "each", "no numbers"])
def test_tenant_with_a_backlog_delays_other_tenants_by_at_most_one_job(task):
    enqueue_for_tenants(task, "a" * 300)
    hand, order = ManualWorker(), ""
    for step in range(8):
        if step == 1:
            enqueue_for_tenants(task, "bbcc")
        [job] = hand.start(1)
        settle_job(job)
        order += tenants_of([job])

    assert order in ("aabcabca", "abcabcaa")  # new lanes come before one that rests


def test_freed_capacity_goes_to_tenants_in_round_robin_order():
    enqueue_for_tenants(push, "abcde" * 4)
    hand = ManualWorker()
    jobs = hand.start()
    for number in range(7):
        assert hand.start() == []
        settle_job(jobs[number])
        jobs += hand.start()

    assert tenants_of(jobs) == "abcde" * 2


def test_many_tenants_at_their_limit_do_not_block_another_tenant():
    enqueue_for_tenants(export, [*map(str, range(250))] * 2)
    assert len(start_jobs(300)) == 250
    export.enqueue("z")

    assert tenants_of(start_jobs(1)) == "z"


def test_lane_starts_jobs_by_priority_and_skips_ineligible_ones(clock):
    later = push.using(run_after=now_plus(60), priority=9).enqueue()
    late, spent = push.using(expires=now_plus(1), priority=9).enqueue(), push.using(priority=9).enqueue()
    Job.objects.filter(pk=spent.id).update(attempt=LAST_ATTEMPT)
    low, high = push.enqueue(), push.using(priority=1).enqueue()
    clock.advance(seconds=1)

    assert [str(job.job_id) for job in start_jobs(1) + start_jobs()] == [high.id, low.id]
    expire_waiting(using="default", now=virtual_now())
    assert job_states(later, late) == "ready cancelled"


def test_paused_job_name_does_not_block_its_lane_and_starts_after_resume():
    enqueue_for_tenants(pull, "a" * 600)
    push.enqueue()
    assert [job.name for job in start_jobs(skip_names=("pull",))] == ["push"]
    assert ManualWorker().claim().jobs == []

    assert [job.name for job in start_jobs()] == ["pull", "pull"]


@pytest.mark.parametrize(("task", "others"), [(push, ""), (export, "b")], ids=["shared", "each"])
def test_slow_down_blocks_the_limit_until_its_delay_has_passed(clock, task, others):
    enqueue_for_tenants(task, "aa")
    settle_job(start_jobs(1)[0], Snoozed(30, closes=True))
    task.enqueue("b")
    clock.advance(seconds=29)
    assert tenants_of(start_jobs()) == others
    clock.advance(seconds=1)

    assert "a" in tenants_of(start_jobs())


def test_claim_moves_a_job_enqueued_before_its_limit_existed_to_its_lane():
    jobs = [
        ready_job(name="push", payload=each)
        for each in ('{"args":[7],"kwargs":{}}', '{"args":[[]],"kwargs":{}}')
    ]

    assert ManualWorker().claim().jobs == []
    assert [(job_row(job).lane, job_row(job).failures) for job in jobs] == [("crm/7", 0), ("crm/", 0)]
    assert len(start_jobs()) == 2


def test_limited_child_never_starts_before_its_parent_finishes():
    parent = enqueue_job()
    child = push.using(after=parent, if_failed="run_anyway").enqueue()
    assert start_jobs() == []
    finish_job(parent, FATAL)
    assert ManualWorker().claim().moved_to_lanes == (("default", "crm/a"),)
    child.cancel()
    operations.requeue([parent.id])
    operations.requeue([child.id])
    assert ManualWorker().claim().jobs + start_jobs() == []
    finish_job(parent)
    sweep()

    assert (ManualWorker().claim().jobs, len(start_jobs())) == ([], 1)


def test_limited_parent_unblocks_its_child_after_a_successful_retry(clock):
    child = enqueue_job(push.enqueue())
    settle_job(start_jobs()[0], FAILED)
    clock.advance(seconds=LEASE)
    ManualWorker().claim()
    assert job_states(child) == "waiting"
    settle_job(start_jobs()[0])

    assert job_states(child) == "ready"


@pytest.mark.needs("row_locks")
def test_lane_claim_skips_a_locked_job():
    first, second = enqueue_for_tenants(export, "aa")
    with rows_locked(Job.objects.get(pk=first.id)):
        start_jobs()

    assert job_states(first, second) == "waiting running"


@pytest.mark.needs("row_locks")
def test_enqueue_and_claim_do_not_wait_for_locked_limit_rows():
    enqueue_for_tenants(export, "aa")
    settle_job(start_jobs()[0])
    with second_connection() as other, transaction.atomic(using=other):
        for model in (Limit, Place):
            assert list(model.objects.using(other).select_for_update())
        text.enqueue()
        assert start_jobs() == []

    assert len(start_jobs()) == 2
