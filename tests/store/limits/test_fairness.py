"""Whose turn it is: of tenants whose jobs came due later, of limits, and of queues."""

from collections import Counter
from datetime import timedelta

import pytest
from django.db import transaction

from django_backwave import JobState, Limit, enqueue_many, models, operations
from django_backwave.client import registry
from django_backwave.core.limiting import gate_rotation
from django_backwave.core.outcome import Snoozed
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.store.latches.support import enqueue_job, finish_job, settle_job, sweep, virtual_now
from tests.store.limits.handlers import alone, both, export, free, resize, roomy, single, text
from tests.store.limits.support import (
    ManualWorker,
    enqueue_for_tenants,
    non_draining_worker,
    redefined_task,
    start_jobs,
    tenants_of,
)
from tests.support.factories import now_plus, second_connection

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

FLOOD = "a" * 600 + "b"


def delayed(task=resize):
    enqueue_for_tenants(task.using(run_after=virtual_now()), FLOOD)


def freed():
    parent = enqueue_job()
    enqueue_for_tenants(resize.using(after=parent), FLOOD)
    finish_job(parent)
    sweep()


def requeued():
    ids = [each.id for each in enqueue_for_tenants(resize, FLOOD)]
    operations.cancel(ids)
    operations.requeue(ids)


def from_before_the_limit():
    enqueue_for_tenants(redefined_task(resize, turns=None), FLOOD)


WAYS = pytest.mark.parametrize("make_due", [delayed, freed, requeued, from_before_the_limit])


@WAYS
def test_one_claim_moves_a_backlog_of_due_jobs_to_their_lanes(make_due):
    make_due()
    hand = ManualWorker()

    assert hand.claim(4).jobs == []
    assert "b" in tenants_of(hand.start(4))
    assert Job.objects.filter(name="resize", state=JobState.WAITING, attempt__gt=0).count() <= 4


@WAYS
def test_run_jobs_alternates_tenants_for_a_backlog_of_due_jobs(make_due):
    make_due()

    assert "b" in [each.result.output for each in run_jobs(limit=4)]


def test_unlimited_future_and_paused_jobs_are_not_moved_to_lanes():
    enqueue_for_tenants(resize.using(run_after=virtual_now()), "aa")
    stay = [*enqueue_for_tenants(free, "a"), *enqueue_for_tenants(single.using(run_after=virtual_now()), "a")]
    stay += enqueue_for_tenants(resize.using(run_after=now_plus(1)), "a")
    enqueue_for_tenants(resize.using(run_after=virtual_now(), priority=-1), "b")
    ManualWorker().claim(1, skip_names=("single",))

    assert {str(job.pk) for job in Job.objects.filter(state=JobState.READY)} == {each.id for each in stay}


def test_lanes_of_different_limits_alternate_at_a_gate_that_they_share():
    operations.set_limit("in all", at_once=1)
    enqueue_for_tenants(both, "aaa")
    enqueue_for_tenants(alone, "zzz")
    hand, order = ManualWorker(), ""
    for _ in range(6):
        [job] = hand.start()
        assert hand.start() == []
        settle_job(job)
        order += tenants_of([job])

    assert order == "zazaza"


def test_tenants_get_equal_shares_of_a_jobs_global_limit():
    operations.set_limit("in all", at_once=3)
    enqueue_for_tenants(both, "abcde" * 6)
    hand = ManualWorker()
    jobs = hand.start()
    for number in range(12):
        settle_job(jobs[number])
        jobs += hand.start()

    assert Counter(tenants_of(jobs)) == dict.fromkeys("abcde", 3)


def test_slow_down_with_tenant_and_global_limits_blocks_only_that_tenant():
    enqueue_for_tenants(both, "aa")
    settle_job(start_jobs(1)[0], Snoozed(30, closes=True))
    both.enqueue("b")

    assert tenants_of(start_jobs()) == "b"


def test_run_jobs_shares_a_rate_limit_evenly_between_queues():
    for queue in ("one", "two"):
        enqueue_many(text.using(queue_name=queue), [((), {})] * 40)

    assert Counter(each.result.task.queue_name for each in run_jobs(until=now_plus(1.99))) == {
        "one": 20,
        "two": 19,
    }


def test_run_jobs_advances_the_clock_to_the_earliest_rate_limit_opening(monkeypatch):
    task = redefined_task(export, limit=Limit("export", starts=1, per=60, each="tenant:{tenant}"))
    monkeypatch.setattr(registry, "tasks", lambda: [task, free, resize])
    enqueue_for_tenants(task, "aabbccddee")
    enqueue_for_tenants(resize, "a" * 9)
    monkeypatch.setattr("django_backwave.client.context.JobContext.fence", None)
    run_jobs(until=now_plus(3600))

    assert {job.finished_at for job in Job.objects.filter(name="export")} <= {
        now_plus(0),
        now_plus(60.000001),
    }


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.django_db(transaction=True)
def test_a_tenant_whose_row_is_locked_holds_up_no_other():
    enqueue_for_tenants(export, "ab")
    operations.set_limit("export", each="tenant:a", starts=9, per=1)
    hand = ManualWorker()
    with second_connection() as other, transaction.atomic(using=other):
        models.Limit.objects.using(other).select_for_update().get(pk="export/tenant:a")

        assert tenants_of(hand.start(1) + hand.start(1)) == "b"


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.django_db(transaction=True)
def test_lane_claim_skips_locked_jobs_and_keeps_their_order():
    a, b = ([each.id for each in enqueue_for_tenants(roomy, tenant * 5)] for tenant in "ab")
    with second_connection() as other, transaction.atomic(using=other):
        for job_id in (a[0], a[2], b[1]):
            Job.objects.using(other).select_for_update().get(pk=job_id)

        assert sorted(str(job.job_id) for job in ManualWorker().start(4)) == [a[1], a[3], b[0], b[2]]


class CompetingWorkers:
    """Workers for one queue each, which share one place. The holder's refills it at once."""

    def __init__(self, clock, queues="ab", **options):
        self.clock, self.count, self.idle = clock, Counter(), 0
        self.hands = {queue: non_draining_worker(**options) for queue in queues}
        self.looks_at = dict.fromkeys(queues, 0.0)
        self.job, self.ends_at, self.at = None, 0.0, 0.0
        for queue in queues:
            enqueue_for_tenants(single.using(queue_name=queue), queue * 150)

    def run(self, seconds, *, job_takes=0.05, late=None):
        """``late``: for some queues, the seconds between the free slots of their workers."""
        until = self.at + seconds
        while self.at < until:
            due = [queue for queue, at in self.looks_at.items() if at <= self.at]
            if self.job and self.ends_at <= self.at:
                settle_job(self.job)
                due, self.job = [self.job.queue, *due], None
            for queue in dict.fromkeys(due):
                for job in self.hands[queue].start(queue=queue):
                    self.job, self.ends_at = job, self.at + job_takes
                    self.count[queue] += 1
                self.looks_at[queue] = self.at + (late or {}).get(queue, min(1, self.hands[queue].again_in))
            step = max(0.001, min([*self.looks_at.values(), *[self.ends_at] * bool(self.job)]) - self.at)
            self.idle += step * (self.job is None)
            self.at += step
            self.clock.advance(seconds=step)
        return self


@pytest.mark.parametrize("job_takes", [0.05, 1.7])
def test_queues_with_separate_workers_share_a_concurrency_limit_fairly(clock, job_takes):
    contest = CompetingWorkers(clock).run(max(2, 8 * job_takes), job_takes=job_takes)

    assert min(contest.count[queue] for queue in "ab") >= contest.count.total() / 3
    assert contest.idle < contest.at / 6


def test_none_of_three_queues_sharing_a_limit_starves(clock):
    contest = CompetingWorkers(clock, "abc").run(6, job_takes=0.1)

    assert min(contest.count[queue] for queue in "abc") >= contest.count.total() / 6


def test_busy_worker_gets_a_share_of_a_limit_with_little_idle_time(clock):
    contest = CompetingWorkers(clock).run(25, job_takes=0.3, late={"b": 1.0})

    assert contest.count["b"] >= 2
    assert contest.idle < contest.at / 6


def test_limit_reservation_of_a_dead_worker_expires(clock):
    contest = CompetingWorkers(clock).run(3, job_takes=5)
    assert models.Limit.objects.get(pk="single").turn == "single/b"
    del contest.looks_at["b"]

    assert contest.run(3).count["a"] > 1


class TwoBusyLimits:
    """One worker. A job needs two limits, each of which has a flood of its own."""

    def __init__(self, clock):
        crm, erp = Limit("crm", at_once=1), Limit("erp", at_once=1)
        limits = {"a": crm, "b": erp, "ab": (Limit("sync", at_once=5), crm, erp)}
        self.tasks = {name: redefined_task(free, job_name=name, limit=its) for name, its in limits.items()}
        self.clock, self.hand, self.count, self.running = (
            clock,
            non_draining_worker(self.tasks.values()),
            Counter(),
            {},
        )
        enqueue_for_tenants(self.tasks["a"], "x" * 200)
        enqueue_for_tenants(self.tasks["b"], "x" * 200)

    def run(self, seconds, takes):
        until = virtual_now() + timedelta(seconds=seconds)
        while virtual_now() < until:
            for job in [job for job, at in self.running.items() if at <= virtual_now()]:
                settle_job(job)
                del self.running[job]
            for job in self.hand.start():
                self.running[job] = virtual_now() + timedelta(seconds=takes[job.name])
                self.count[job.name] += 1
            self.clock.advance(
                min(
                    min(self.running.values(), default=until) - virtual_now(),
                    timedelta(seconds=min(1, self.hand.again_in)),
                )
            )
        return self.count


def test_job_needing_two_busy_limits_does_not_starve(clock):
    worker, takes = TwoBusyLimits(clock), {"a": 1.3, "b": 0.97, "ab": 1}
    worker.run(0.5, takes)
    enqueue_for_tenants(worker.tasks["ab"], "xxx")

    assert min(worker.run(11, takes).values()) >= 3


def test_a_hung_holder_of_one_limit_does_not_keep_the_other_idle_for_ever(clock, monkeypatch):
    monkeypatch.setattr(gate_rotation, "MAX_IDLE_SECONDS", 2)
    worker, takes = TwoBusyLimits(clock), {"a": 50, "b": 1, "ab": 1}
    worker.run(0.5, takes)
    enqueue_for_tenants(worker.tasks["ab"], "x")

    assert 4 <= worker.run(10, takes)["b"] < 10


def test_strict_worker_does_not_reserve_a_shared_limit(clock):
    assert CompetingWorkers(clock, strict=True).run(2, job_takes=0.2).count["b"] == 0


def test_sole_queue_writes_the_limits_turn_columns_once(clock):
    CompetingWorkers(clock, "a").run(1, job_takes=0.2)

    assert models.Limit.objects.values_list("turn", "turn_since", "turn_until").get(pk="single") == (
        "single/a",
        now_plus(0).timestamp() * 10**6,
        None,
    )


def test_far_future_limit_reservation_is_ignored():
    single.enqueue()
    start_jobs(queue="other")
    far = now_plus(gate_rotation.MAX_RESERVED_SECONDS + 1).timestamp() * 10**6
    models.Limit.objects.filter(pk="single").update(turn="other", turn_until=far)

    assert len(start_jobs()) == 1
