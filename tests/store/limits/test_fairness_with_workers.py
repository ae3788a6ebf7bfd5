"""Deploys, lists and turns with real workers. benchmarks/README.md says how these print figures."""

import os
from collections import Counter
from contextlib import ExitStack
from functools import partial
from itertools import accumulate
from statistics import median

import pytest
from django.utils import timezone

from django_backwave import JobState, Limit, enqueue_many, operations
from django_backwave.models import Job, Worker
from tests.store.limits.handlers import both, renamed, resize, single, text
from tests.store.limits.support import ManualWorker, enqueue_for_tenants, redefined_task
from tests.support.processes import wait_until
from tests.worker import support

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]

SECONDS = int(os.environ.get("BACKWAVE_TEST_SECONDS", "5"))
worker = partial(support.worker, BACKWAVE_TEST_MODULES="tests.store.limits.handlers")
drain = partial(support.run_worker, "--drain", BACKWAVE_TEST_MODULES="tests.store.limits.handlers")


def succeeded_jobs():
    return Job.objects.filter(state=JobState.SUCCEEDED)


def peak_concurrency(jobs):
    steps = sorted(step for job in jobs for step in zip(job.output, (1, -1), strict=True))
    return max(accumulate(change for _, change in steps))


def enqueue_sleeping_jobs(task, tenants, seconds=0.03):
    enqueue_many(task, [((each, seconds), {}) for each in tenants])


def test_backlog_obeys_a_new_limit_and_an_override_survives_a_rename():
    former = redefined_task(renamed, job_name="former", aliases=(), limit=Limit(at_once=1))
    ManualWorker([former]).start()
    enqueue_sleeping_jobs(redefined_task(single, limit=None, turns="t:{tenant}"), "aabbcc")
    enqueue_sleeping_jobs(former, "abc")
    enqueue_sleeping_jobs(renamed, "abc")
    operations.set_limit("former", at_once=0)
    assert drain().code == 0
    assert (succeeded_jobs().count(), peak_concurrency(succeeded_jobs())) == (6, 1)
    operations.reset_limit("renamed")
    drain()

    assert (succeeded_jobs().count(), peak_concurrency(succeeded_jobs().exclude(name="single"))) == (12, 1)


@pytest.mark.only_on("postgres", "mysql")
def test_three_workers_obey_both_limits_of_a_job():
    with worker(), worker(), worker():
        wait_until(lambda: Worker.objects.count() == 3)
        enqueue_sleeping_jobs(both, "a" * 30 + "bcd" * 15, 0.1)
        wait_until(lambda: succeeded_jobs().count() == 75)

    assert peak_concurrency(succeeded_jobs()) <= 5
    assert peak_concurrency(succeeded_jobs().filter(lane="per tenant/tenant:a")) == 2


def test_backlog_of_delayed_jobs_does_not_starve_another_tenant():
    enqueue_for_tenants(resize.using(run_after=timezone.now()), "a" * 200 + "b")
    drain("--concurrency", "4")

    assert succeeded_jobs().count() == 201
    assert (
        succeeded_jobs().filter(started_at__lt=succeeded_jobs().get(lane="resize/b").started_at).count() < 10
    )


def count_first_jobs_by_queue(count):
    wait_until(lambda: succeeded_jobs().count() >= count)
    return Counter(succeeded_jobs().order_by("started_at").values_list("queue", flat=True)[:count])


def test_two_queues_of_one_worker_share_a_rate_limit_fairly():
    for queue in ("one", "two"):
        enqueue_many(text.using(queue_name=queue), [((), {})] * 60)
    with worker():
        shares = count_first_jobs_by_queue(40)

    print(f"one pace, one worker: {dict(shares)}")
    assert min(shares["one"], shares["two"]) >= 10


def start_workers_for_queues(stack, queues):
    for queue in queues:
        stack.enter_context(worker("--queue", queue))
    wait_until(lambda: Worker.objects.count() == len(queues))


def test_busy_queue_does_not_starve_another_workers_queue_under_one_limit():
    with ExitStack() as stack:
        start_workers_for_queues(stack, ["one", "two"])
        enqueue_sleeping_jobs(single.using(queue_name="one"), "a" * 2000)
        wait_until(succeeded_jobs().exists)
        enqueue_sleeping_jobs(single.using(queue_name="two"), "b" * 10)
        wait_until(lambda: succeeded_jobs().filter(queue="two").count() == 10)

    assert succeeded_jobs().count() < 1000
    assert peak_concurrency(succeeded_jobs()) == 1


def test_workers_on_two_queues_both_get_a_share_of_one_limit():
    rates, shares, count = {"one": [], "one two": []}, [], 100
    with ExitStack() as stack:
        start_workers_for_queues(stack, ["one", "two"])
        for queues in [*rates] * max(1, SECONDS // 12):
            operations.set_limit("single", at_once=0)
            for queue in queues.split():
                enqueue_sleeping_jobs(single.using(queue_name=queue), "a" * 2 * count, 0.02)
            operations.reset_limit("single")
            shares.append(min(count_first_jobs_by_queue(count).values()))
            starts = sorted(job.output[0] for job in succeeded_jobs())[:count]
            rates[queues].append((count - 1) / (starts[-1] - starts[0]))
            operations.cancel_matching(name="single")
            wait_until(lambda: not Job.objects.filter(state=JobState.RUNNING).exists())
            Job.objects.all().delete()

    alone, shared = map(median, rates.values())
    print(
        f"one place: {alone:.1f}/s alone, {shared / alone:.0%} of it in turns; fewest of 100: {shares[1::2]}"
    )
    assert 10 <= median(shares[1::2]) < count
