"""Real workers under limits. benchmarks/README.md says how these print figures."""

import os
import random
import signal
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial
from statistics import median
from urllib.parse import urlsplit

import pytest
from django.db import connection, transaction
from django.db.models import Max, Min
from django.db.models.functions import Now

from django_backwave import JobState, enqueue_many, operations
from django_backwave.core.limiting import lane_rotation
from django_backwave.models import Job, Lease, Limit, Worker
from django_backwave.store.database import clock
from django_backwave.store.postgres.plan_cache import PLANNER_SETTINGS
from tests.store.latches.support import claim, job_states, settle_job
from tests.store.limits.handlers import export, free, pull, push, resize, roomy, text
from tests.store.limits.support import ManualWorker, enqueue_for_tenants
from tests.support.databases import chosen_database
from tests.support.factories import second_connection
from tests.support.processes import child_environment, wait_until
from tests.support.tcp_proxy import Proxy
from tests.worker import support

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]

HANDLERS = "tests.store.limits.handlers"
UNHURRIED = {"BACKWAVE_TEST_MODULES": f"{HANDLERS} tests.store.limits.disable_prefetch"}
ROWS = int(os.environ.get("BACKWAVE_TEST_ROWS", "1000"))
SECONDS = int(os.environ.get("BACKWAVE_TEST_SECONDS", "5"))
worker = partial(support.worker, BACKWAVE_TEST_MODULES=HANDLERS)
drain = partial(support.run_worker, "--drain", BACKWAVE_TEST_MODULES=HANDLERS)
servers = pytest.mark.only_on("postgres", "mysql")


def succeeded_jobs():
    return Job.objects.filter(state=JobState.SUCCEEDED)


def test_drain_runs_all_concurrency_limited_jobs():
    results = [
        *enqueue_for_tenants(push, "abc" * 9),
        *enqueue_for_tenants(push.using(queue_name="other"), "ad"),
        *enqueue_for_tenants(export, "aab"),
    ]
    export.using(after=results).enqueue()

    assert drain().code == 0
    assert succeeded_jobs().count() == 33


def test_drain_runs_jobs_enqueued_while_the_clock_was_ahead():
    text.enqueue()
    drain()
    ahead = clock.add_seconds(clock.read("default"), 2 * 24 * 3600)
    with clock.use_virtual_clock(lambda _: ahead):
        text.enqueue(), free.enqueue()
    Limit.objects.filter(pk="sms").update(spent_at=ahead, spent=1)

    assert drain().code == 0
    assert succeeded_jobs().count() == 3


def test_a_strict_worker_empties_the_first_queue_first():
    for queue in ("low", "high"):
        for task in (free, roomy):
            enqueue_for_tenants(task.using(queue_name=queue), "ab" * 3)
    drain("--strict", "--queue", "high", "--queue", "low", "--concurrency", "1", **UNHURRIED)

    assert [job.queue for job in sorted(succeeded_jobs(), key=lambda job: job.output)] == ["high"] * 12 + [
        "low"
    ] * 12


def test_worker_resumes_limited_jobs_when_a_slow_down_ends():
    pull.enqueue(header="1")
    push.enqueue()
    with worker("--concurrency", "1"):
        wait_until(lambda: succeeded_jobs().count() == 2)

    assert min(job.finished_at for job in succeeded_jobs()) >= Limit.objects.get(pk="crm").closed_until


@servers
def test_concurrency_limit_holds_while_workers_are_killed_and_frozen():
    enqueue_many(push, [((n % 7, 0.02), {}) for n in range(150 * SECONDS)])
    draw, looks, faults = random.Random(1), Counter(), Counter()
    with ExitStack() as stack:
        workers = [stack.enter_context(worker("--lease", "2", "--poll", "0.1")) for _ in range(4)]
        until = time.monotonic() + SECONDS
        for turn in range(10**6):
            if time.monotonic() > until and turn >= 4:
                break
            number, fault = draw.randrange(4), (signal.SIGKILL, signal.SIGSTOP)[turn % 2]
            workers[number].send(fault)
            faults[fault.name] += 1
            if fault is signal.SIGKILL:
                workers[number] = stack.enter_context(worker("--lease", "2", "--poll", "0.1"))
            pause = time.monotonic() + draw.choice((0.3, 0.3, 2.5))
            while time.monotonic() < pause:
                looks[Lease.objects.count()] += 1  # lapsed leases too
            workers[number].send(signal.SIGCONT)
    print(f"{dict(faults)}, {succeeded_jobs().count()} done, leases seen: {sorted(looks.items())}")
    assert max(looks) <= 3

    operations.cancel_matching(name="push")
    results = enqueue_many(push, [(("a", 600), {})] * 4)
    with worker():
        wait_until(lambda: job_states(*results).count("running") == 3)


@servers
def test_concurrency_limit_is_exceeded_when_its_guard_is_removed():
    def too_many():
        enqueue_for_tenants(push, "abc")
        enqueue_many(push, [((n, 0.05), {}) for n in range(3)])
        return any(Lease.objects.count() > 3 for _ in range(20))

    with ExitStack() as stack:
        for _ in range(4):
            stack.enter_context(
                worker(
                    "--poll",
                    "0.1",
                    BACKWAVE_TEST_MODULES=f"{HANDLERS} tests.store.limits.disable_limit_locks",
                )
            )
        wait_until(too_many)


def test_three_workers_obey_one_rate_limit():
    with worker(), worker(), worker():
        enqueue_many(text, [((), {})] * 12 * SECONDS)
        wait_until(lambda: succeeded_jobs().count() == 12 * SECONDS, deadline=60 + SECONDS)

    starts = sorted(job.output for job in succeeded_jobs())
    shortest = min(last - first for first, last in zip(starts, starts[20:], strict=False))
    print(f"21 starts take at least {shortest:.4f} s; {len(starts) / (starts[-1] - starts[0]):.1f}/s")
    assert shortest >= 1


def test_a_flood_does_not_starve_another_tenant():
    enqueue_many(push, [(("flood", 0.2), {})] * ROWS)
    waits = []
    with worker():
        for tenant in "abxyz":
            job = support.wait_for_state(Job.objects.get(pk=push.enqueue(tenant).id), JobState.SUCCEEDED)
            waits.append((job.started_at - job.enqueued_at).total_seconds())

    print(f"behind {ROWS} jobs another tenant waits {median(waits):.2f} s, {max(waits):.2f} s at most")
    assert succeeded_jobs().count() < ROWS


@servers
@pytest.mark.parametrize(("workers", "lanes", "delay"), [(1, 1, 0), (8, 40, 0.0005)])
def test_throughput_benchmark_under_an_unreached_limit_runs_each_job_once(workers, lanes, delay):
    rates, count = {free: [], roomy: []}, 25 * SECONDS
    with ExitStack() as stack:
        environment = dict(UNHURRIED)
        if delay:
            url = urlsplit(child_environment()[f"BACKWAVE_TEST_{chosen_database().upper()}_URL"])
            proxy = stack.enter_context(Proxy(url.port or 3306, delay=delay))
            netloc = f"{url.netloc.removesuffix(f':{url.port}')}:{proxy.port}"
            environment["BACKWAVE_TEST_DATABASE_URL"] = url._replace(netloc=netloc).geturl()
        for _ in range(workers):
            stack.enter_context(worker("--poll", "0.1", **environment))
        for task in [free, roomy] * max(1, SECONDS // 12):
            enqueue_for_tenants(task, [n % lanes for n in range(count)])
            wait_until(lambda: time.sleep(0.2) or succeeded_jobs().count() == count)
            span = succeeded_jobs().aggregate(first=Min("started_at"), last=Max("finished_at"))
            rates[task].append(count / (span["last"] - span["first"]).total_seconds())
            assert not succeeded_jobs().exclude(attempt=1).exists()
            succeeded_jobs().delete()

    plain, limited = map(median, rates.values())
    print(f"{workers} workers, {lanes} lanes: {limited:.0f}/s, {limited / plain:.0%} of {plain:.0f}/s")


def test_unlimited_jobs_are_claimed_past_a_backlog_of_blocked_jobs():
    def cost():
        """Return a claim's time in units of a fixed query's, because the machine's speed drifts."""
        ratios = []
        for result in enqueue_for_tenants(free, "a" * min(ROWS // 50, 1000)):
            began = time.perf_counter()
            assert [str(job.job_id) for job in claim("default")] == [result.id]
            claimed = time.perf_counter()
            assert not list(Worker.objects.all())
            ratios.append((claimed - began) / (time.perf_counter() - claimed))
        return median(ratios)

    with transaction.atomic():
        apply_worker_planner_settings()
        before = cost()
    for _ in range(ROWS // 1000):
        enqueue_for_tenants(export, "a" * 1000)
    with transaction.atomic():
        apply_worker_planner_settings()
        print(f"behind {ROWS} blocked jobs a claim costs {cost() / before:.2f} times as much")


def apply_worker_planner_settings():
    with connection.cursor() as cursor:
        for setting in PLANNER_SETTINGS.items() if connection.vendor == "postgresql" else ():
            cursor.execute("SELECT set_config(%s, %s, true)", setting)


def count_tuples_read(act):
    """Return how many entries of the jobs' table and indexes PostgreSQL reads for something."""
    sql = """SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class
              WHERE relname LIKE 'django_backwave_job%' OR relname LIKE 'backwave_%'"""
    with transaction.atomic(), connection.cursor() as cursor:
        apply_worker_planner_settings()
        before = cursor.execute(sql).fetchone()[0]
        assert act()
        return cursor.execute(sql).fetchone()[0] - before


@pytest.mark.only_on("postgres")
@pytest.mark.fresh_database
def test_claims_do_not_scan_the_backlog_of_a_blocked_lane():
    enqueue_for_tenants(export, "a" * 3000)
    hand = ManualWorker()
    hand.start()
    export.enqueue("b")
    free.enqueue()

    assert 0 < count_tuples_read(hand.start) < 50
    assert 0 < count_tuples_read(lambda: claim("default")) < 20


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize(("slow", "grows"), [(0, False), (10**6, True)])
@pytest.mark.fresh_database
def test_an_old_snapshot_does_not_make_each_start_slower(monkeypatch, slow, grows):
    monkeypatch.setattr(lane_rotation, "SLOW_START_SECONDS", slow)
    enqueue_for_tenants(resize, "a" * 300)
    hand = ManualWorker(monotonic=iter(n / 10**6 for n in range(10**6)).__next__)
    with second_connection() as other, transaction.atomic(using=other):
        Job.objects.using(other).filter(pk=free.enqueue().id).update(due_at=Now())
        for job in hand.start(200):
            settle_job(job)

        assert (count_tuples_read(lambda: hand.start(1)) > 100) is grows
