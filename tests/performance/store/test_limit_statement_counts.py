"""What a start costs, in statements: it must not grow with the lanes that have nothing to start."""

import pytest

from django_backwave import Limit, models, operations
from django_backwave.store.limits import lanes
from tests.store.latches.support import settle_job, virtual_now
from tests.store.limits.handlers import export, push, resize, roomy, single
from tests.store.limits.support import (
    ManualWorker,
    count_statements,
    enqueue_for_tenants,
    non_draining_worker,
    redefined_task,
    tenants_of,
)
from tests.support.factories import NOW

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

paced = redefined_task(export, limit=Limit("export", starts=1, per=3600, each="tenant:{tenant}"))


def exhaust_rate_limits(names):
    enqueue_for_tenants(paced, names)
    rows = (models.Limit(f"export/tenant:{name}", spent=1, spent_at=NOW) for name in names)
    models.Limit.objects.bulk_create(rows)


@pytest.mark.parametrize("few", [150, pytest.param(1000, marks=pytest.mark.slow)])
def test_ten_times_more_rate_limited_tenants_less_than_double_the_queries(few):
    hand, costs = non_draining_worker([paced]), []
    for names in (range(few), range(few, 10 * few)):
        exhaust_rate_limits(names)
        hand.start()
        enqueue_for_tenants(paced, [f"new{len(names)}"])
        jobs = []
        costs.append(count_statements(lambda jobs=jobs: jobs.extend(hand.start())))
        assert len(jobs) == 1

    assert costs[1] < 2 * costs[0]


def test_rate_limited_tenant_is_rechecked_and_sees_a_raised_limit(clock):
    exhaust_rate_limits(range(150))
    hand = non_draining_worker([paced])
    assert (hand.start(), hand.again_in) == ([], pytest.approx(1.5))
    operations.set_limit("export", each="tenant:7", starts=10**6, per=1)
    clock.advance(seconds=1.6)

    assert [job.lane for job in hand.start()] == ["export/tenant:7"]


def test_query_count_does_not_grow_with_emptied_lanes():
    task, costs = redefined_task(single, turns="{tenant}"), []
    for count in (10, 100):
        hand = ManualWorker([task])
        results = enqueue_for_tenants(task, map(str, range(count)))
        hand.lanes.scan(None)
        operations.cancel([each.id for each in results])
        enqueue_for_tenants(task, "z")
        jobs = []
        costs.append(count_statements(lambda hand=hand, jobs=jobs: jobs.extend(hand.start(1))))
        assert tenants_of(jobs) == "z"
        settle_job(jobs[0])

    assert costs[1] <= costs[0]


@pytest.mark.only_on("postgres")
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    "task",
    [roomy, resize, redefined_task(export, limit=Limit(at_once=50, each="{tenant}"))],
    ids=["limit and turns", "turns", "each"],
)
def test_claim_under_an_unreached_limit_takes_two_statements(task):
    enqueue_for_tenants(task, "abc" * 20)
    hand = ManualWorker([task])
    for job in hand.start(30):  # which makes the places
        settle_job(job)
    hand.lanes.scan = lambda queues: None

    assert count_statements(lambda: hand.start(10)) == 2


def test_a_start_in_ten_lanes_takes_no_more_statements_than_in_one():
    costs = []
    for names in ("a", "abcdefghij"):
        enqueue_for_tenants(roomy, names * (20 // len(names)))
        hand, jobs = ManualWorker([roomy]), []
        for job in hand.start(10):  # which makes the places
            settle_job(job)
        hand.lanes.scan = lambda queues: None
        costs.append(count_statements(lambda hand=hand, jobs=jobs: jobs.extend(hand.start(10))))
        assert set(tenants_of(jobs)) == set(names)
        for job in jobs:
            settle_job(job)

    assert costs[0] == costs[1] <= 11


def test_only_a_full_claim_sorts_further_due_jobs_into_lanes(monkeypatch):
    looked = []
    monkeypatch.setattr(lanes, "sort_due_into_lanes", lambda queue, *_, **__: looked.append(queue) or ())
    enqueue_for_tenants(push.using(run_after=virtual_now()), "a" * 11)

    assert [(len(ManualWorker().claim(10).moved_to_lanes), len(looked)) for _ in range(2)] == [
        (10, 1),
        (1, 1),
    ]
