"""G15: no more jobs hold a lease or start than their limit allows, no place is lost, and lanes take turns."""

import pytest
from django.db import transaction

import django_backwave
from django_backwave import JobState, enqueue_many, operations
from django_backwave.core.bounds import LAST_ATTEMPT
from django_backwave.core.outcome import Released, Snoozed
from django_backwave.core.protocol import SettleVerdict
from django_backwave.models import Job, Limit, Place
from django_backwave.store.limits import gates
from django_backwave.store.maintenance.expire import expire, expire_waiting
from tests.store.latches.support import FATAL, end, finish, now, one, states, sweep
from tests.store.limits.handlers import alone, both, export, free, pull, push, resize, text
from tests.store.limits.support import Hand, changed, many, meanwhile, start, tenants
from tests.store.races import locked
from tests.support.factories import FAILED, LEASE, SUCCEEDED, after, ready, row, second_connection

pytestmark = [
    pytest.mark.guarantee("G15"),
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("clock"),
]


def test_names_tenants_and_queues_share_the_places():
    many(push, "ab")
    many(pull.using(queue_name="other"), "cd")
    free.enqueue()

    assert [job.name for job in Hand().claim().jobs] == ["free"]
    assert [len(start(queue=queue)) for queue in ("default", "other", "other")] == [2, 1, 0]


def test_each_tenant_has_its_own_places():
    many(export, "aaabbAäc")

    assert sorted(tenants(start())) == list("Aabcä")
    assert start() == []


@pytest.mark.parametrize("outcome", [SUCCEEDED, FAILED, FATAL, Snoozed(5), Released()])
def test_every_end_frees_one_place_once(outcome):
    many(push, "a" * 9)
    job = start()[0]
    end(job, outcome)
    assert len(start()) == 1
    end(job, outcome)

    assert start() == []


def test_a_dead_holder_loses_its_place_and_the_next_has_a_higher_number(clock):
    export.enqueue()
    [first] = start()
    clock.advance(seconds=LEASE)
    expire(jitter=float, using="default", now=now())
    clock.advance(seconds=LEASE)
    assert Hand().claim().jobs == []
    [second] = start()
    export.enqueue()

    assert (second.job_id, second.attempt) == (first.job_id, 2)
    assert second.fencing_number > first.fencing_number
    assert (end(first), start()) == (SettleVerdict.STALE, [])


def test_numbers_rise_within_an_instant_and_after_a_prune(clock):
    many(export, "aaa")
    numbers, pruned = [], []
    for days in (0, 2, 0):
        [job] = start()
        numbers.append(job.fencing_number)
        assert gates.prune(using="default", now=after(10**6)) == 0
        end(job)
        if days:
            clock.advance(days=days)
        pruned.append(gates.prune(using="default"))

    assert (numbers, pruned) == (sorted(set(numbers)), [0, 1, 0])


@pytest.mark.parametrize(("task", "allowed"), [(push, 3), (text, 2)], ids=["places", "pace"])
def test_two_workers_that_saw_the_same_room_do_not_both_use_it(task, allowed):
    enqueue_many(task, [((), {})] * 9)
    with meanwhile(start):
        assert start() == []

    assert Job.objects.filter(state=JobState.RUNNING).count() == allowed


def test_each_limit_of_a_list_holds():
    many(both, "aaaa")
    assert tenants(start()) == "aa"
    many(both, "bbb")
    many(alone, "zz")
    jobs = start()
    assert (len(jobs), tenants(jobs).count("b") <= 2, start()) == (3, True, [])
    end(jobs[0])

    assert len(start()) == 1


def test_a_grant_that_lost_one_place_takes_none():
    many(both, "ab")
    many(alone.using(queue_name="other"), "z" * 5)
    with meanwhile(lambda: start(queue="other")):
        assert start() == []

    assert list(Job.objects.filter(state=JobState.RUNNING).values_list("name", flat=True)) == ["alone"] * 5
    assert not Place.objects.filter(gate__startswith="per tenant", job_id__isnull=False).exists()


def test_no_start_is_spent_in_one_limit_while_the_other_refuses(clock):
    limit = django_backwave.Limit
    task = changed(free, limit=(limit("minute", starts=2, per=60), limit("hour", starts=30, per=3600)))
    many(task, "a" * 20)
    hand, count = Hand([task]), 0
    for _ in range(20):
        count += len(hand.start())
        clock.advance(seconds=30)

    assert count == 7  # the hour's burst of 3, and then 28 an hour
    assert [Limit.objects.get(pk=each).takes for each in ("minute", "hour")] == [7, 7]


def test_a_job_behind_one_of_another_limit_does_not_run_on_its_grant():
    many(push, "a")
    many(export, "aa")
    Job.objects.update(lane="crm/a")

    assert sorted(each.name for each in start()) == ["export", "push"]
    assert Job.objects.get(state=JobState.WAITING).lane == "export/tenant:a"


def test_a_raised_number_adds_places_and_a_lowered_one_lets_jobs_end():
    many(push, "a" * 20)
    jobs = start()
    operations.set_limit("crm", at_once=5)
    jobs += start()
    operations.set_limit("crm", at_once=1)

    assert [end(job) and len(start()) for job in jobs] == [0, 0, 0, 0, 1]


def test_no_period_sees_more_starts_than_allowed(clock):
    enqueue_many(text, [((), {})] * 100)
    counts = []
    for _ in range(60):
        counts.append(len(start()))
        clock.advance(seconds=0.05)

    assert max(sum(counts[first : first + 20]) for first in range(40)) == 20
    assert sum(counts) > 54


@pytest.mark.parametrize("task", [push, export, resize], ids=["shared", "each", "no numbers"])
def test_a_flood_costs_another_tenant_one_turn(task):
    many(task, "a" * 300)
    hand, order = Hand(), ""
    for step in range(8):
        if step == 1:
            many(task, "bbcc")
        [job] = hand.start(1)
        end(job)
        order += tenants([job])

    assert order in ("aabcabca", "abcabcaa")  # new lanes come before one that rests


def test_tenants_take_turns_for_the_one_place_that_comes_free():
    many(push, "abcde" * 4)
    hand = Hand()
    jobs = hand.start()
    for number in range(7):
        assert hand.start() == []
        end(jobs[number])
        jobs += hand.start()

    assert tenants(jobs) == "abcde" * 2


def test_many_full_lanes_hide_no_other():
    many(export, [*map(str, range(250))] * 2)
    assert len(start(300)) == 250
    export.enqueue("z")

    assert tenants(start(1)) == "z"


def test_a_lane_starts_by_priority_and_passes_what_may_not_start(clock):
    later = push.using(run_after=after(60), priority=9).enqueue()
    late, spent = push.using(expires=after(1), priority=9).enqueue(), push.using(priority=9).enqueue()
    Job.objects.filter(pk=spent.id).update(attempt=LAST_ATTEMPT)
    low, high = push.enqueue(), push.using(priority=1).enqueue()
    clock.advance(seconds=1)

    assert [str(job.job_id) for job in start(1) + start()] == [high.id, low.id]
    expire_waiting(using="default", now=now())
    assert states(later, late) == "ready cancelled"


def test_a_paused_name_holds_up_no_other_and_returns():
    many(pull, "a" * 600)
    push.enqueue()
    assert [job.name for job in start(skip_names=("pull",))] == ["push"]
    assert Hand().claim().jobs == []

    assert [job.name for job in start()] == ["pull", "pull"]


@pytest.mark.parametrize(("task", "others"), [(push, ""), (export, "b")], ids=["shared", "each"])
def test_a_slow_down_closes_the_gate_until_its_end(clock, task, others):
    many(task, "aa")
    end(start(1)[0], Snoozed(30, closes=True))
    task.enqueue("b")
    clock.advance(seconds=29)
    assert tenants(start()) == others
    clock.advance(seconds=1)

    assert "a" in tenants(start())


def test_a_job_from_before_the_limit_goes_to_its_lane_unrun():
    jobs = [
        ready(name="push", payload=each) for each in ('{"args":[7],"kwargs":{}}', '{"args":[[]],"kwargs":{}}')
    ]

    assert Hand().claim().jobs == []
    assert [(row(job).lane, row(job).failures) for job in jobs] == [("crm/7", 0), ("crm/", 0)]
    assert len(start()) == 2


def test_a_limited_child_never_passes_its_parent():
    parent = one()
    child = push.using(after=parent, if_failed="run_anyway").enqueue()
    assert start() == []
    finish(parent, FATAL)
    assert Hand().claim().moved_to_lanes == (("default", "crm/a"),)
    child.cancel()
    operations.requeue([parent.id])
    operations.requeue([child.id])
    assert Hand().claim().jobs + start() == []
    finish(parent)
    sweep()

    assert (Hand().claim().jobs, len(start())) == ([], 1)


def test_a_limited_parent_tells_its_child_after_a_retry(clock):
    child = one(push.enqueue())
    end(start()[0], FAILED)
    clock.advance(seconds=LEASE)
    Hand().claim()
    assert states(child) == "waiting"
    end(start()[0])

    assert states(child) == "ready"


@pytest.mark.needs("row_locks")
def test_a_locked_job_is_passed():
    first, second = many(export, "aa")
    with locked(Job.objects.get(pk=first.id)):
        start()

    assert states(first, second) == "waiting running"


@pytest.mark.needs("row_locks")
def test_nobody_waits_for_locked_limits_and_places():
    many(export, "aa")
    end(start()[0])
    with second_connection() as other, transaction.atomic(using=other):
        for model in (Limit, Place):
            assert list(model.objects.using(other).select_for_update())
        text.enqueue()
        assert start() == []

    assert len(start()) == 2
