"""Real workers, and sizes. With -s and BACKWAVE_TEST_ROWS=10000 these print the figures of the docs."""

import json
import os
import re
import time
from contextlib import ExitStack
from functools import partial
from statistics import median

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave import JobState
from django_backwave.core.outcome import Succeeded
from django_backwave.models import Job, Worker
from django_backwave.store.database import clock
from tests.store.latches.handlers import doomed, total
from tests.store.latches.support import (
    claim,
    enqueue_job,
    enqueue_jobs,
    job_states,
    settle_job,
    start_job,
    sweep,
)
from tests.support.factories import make_report, settle_reports
from tests.support.processes import wait_until
from tests.support.query_plans import capture_statements, explain_analyze, plan_nodes
from tests.worker import support
from tests.worker.support import (
    SHORT_LEASE,
    attempt_history,
    reload_job,
    run_worker,
    start_blocking_job,
    wait_for_state,
)

pytestmark = pytest.mark.django_db(transaction=True)

MODULES = {"BACKWAVE_TEST_MODULES": "tests.store.latches.handlers"}
ROWS = int(os.environ.get("BACKWAVE_TEST_ROWS", "600"))
worker = partial(support.worker, **MODULES)


@pytest.mark.slow
def test_a_drain_runs_a_whole_workflow():
    callback = total.using(after=enqueue_jobs(3, enqueue_job())).enqueue()
    dead = doomed.using(after=callback).enqueue()
    held, cancelled = enqueue_job(dead), enqueue_job(enqueue_job(enqueue_job(dead, if_failed="cancel")))
    clean_up = enqueue_job(cancelled, if_failed="run_anyway")

    assert run_worker("--drain", **MODULES).code == 0

    assert job_states(held, cancelled, clean_up) == "waiting cancelled succeeded"
    assert (callback.wait(0), Job.objects.get(name="alert").output) == ([0, 1, 2], dead.id)


@pytest.mark.slow
@pytest.mark.only_on("postgres", "mysql")
def test_long_child_enqueue_transaction_does_not_expire_the_parents_lease(tmp_path):
    with worker(*SHORT_LEASE):
        parent = start_blocking_job(tmp_path / "parent")
        with transaction.atomic():
            child = enqueue_job(parent.job.pk)
            first_end = reload_job(parent.job).lease_expires_at
            wait_until(lambda: clock.read("default") > first_end)
        parent.go()
        wait_until(lambda: job_states(child) == "succeeded")

    assert attempt_history(parent.job) == [(1, "succeeded")]


@pytest.mark.slow
def test_worker_unblocks_many_children_of_one_parent():
    with worker("--queue", "first"):
        with transaction.atomic():
            began = time.monotonic()
            enqueue_jobs(ROWS, enqueue_job(queue_name="first"))
        enqueued = time.monotonic()
        wait_until(lambda: not Job.objects.filter(state=JobState.WAITING).exists())

    took = time.monotonic() - enqueued
    print(f"{ROWS} children: enqueued in {enqueued - began:.1f} s, ready after {took:.1f} s")
    assert Job.objects.filter(state=JobState.READY).count() == ROWS


@pytest.mark.slow
@pytest.mark.only_on("postgres", "mysql")
def test_six_workers_end_many_parents_of_one_child():
    with ExitStack() as stack:
        for _ in range(6):
            stack.enter_context(worker("--poll", "0.1"))
        wait_until(lambda: Worker.objects.count() == 6)
        with transaction.atomic(), CaptureQueriesContext(connection) as statements:
            began, processor = time.monotonic(), time.process_time()
            child = enqueue_job(enqueue_jobs(ROWS))
        enqueued, waits = time.monotonic(), []
        print(f"the enqueue: {len(statements)} statements, {time.process_time() - processor:.1f} s of Python")
        while job_states(child) == "waiting" or not waits:
            other = wait_for_state(Job.objects.get(pk=enqueue_job().id), JobState.SUCCEEDED)
            waits.append((other.started_at - other.enqueued_at).total_seconds())
            assert time.monotonic() - enqueued < 300
        took = time.monotonic() - enqueued

    print(f"{ROWS} parents: enqueued in {enqueued - began:.1f} s, ended at {ROWS / took:.0f}/s")
    print(f"other jobs wait {median(waits):.2f} s, {max(waits):.2f} s at most")
    assert child.parents().counts() == {JobState.SUCCEEDED: ROWS}


def test_parents_with_different_outputs_end_in_a_few_statements(django_assert_max_num_queries):
    outputs = [*(f'"{number} \U0001f600 %s"' for number in range(60)), None, f'"{"x" * 5000}"']
    child = enqueue_job(enqueue_jobs(len(outputs)))
    jobs = sorted(claim("default", 99), key=lambda job: job.job_id)

    with django_assert_max_num_queries(30):
        settle_reports(
            *(make_report(job, Succeeded(text)) for job, text in zip(jobs, outputs, strict=True)), now=None
        )

    assert [each.output for each in child.parents()] == [text and json.loads(text) for text in outputs]
    assert job_states(child) == "ready"


@pytest.mark.slow
@pytest.mark.only_on("postgres", "sqlite")
@pytest.mark.fresh_database
def test_settling_one_parent_scans_no_unrelated_latches():
    enqueue_job(enqueue_jobs(3000))
    enqueue_jobs(3000, enqueue_job())
    [job] = claim("default")
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute("ANALYZE django_backwave_latch")
        with CaptureQueriesContext(connection) as statements:
            settle_job(job)
            sweep()
        plans = []
        for sql in [each["sql"] for each in statements if "backwave_latch" in each["sql"]]:
            cursor.execute(
                ("EXPLAIN QUERY PLAN " if connection.vendor == "sqlite" else "EXPLAIN ANALYZE ") + sql
            )
            plans += [str(row[-1]) for row in cursor.fetchall()]

    assert len(plans) > 5
    assert [
        line for line in plans if re.search(r"^SCAN|Removed by Filter: \d{3}|actual.* rows=\d{3}", line)
    ] == []


@pytest.mark.only_on("postgres")
@pytest.mark.fresh_database
def test_unblocking_a_child_uses_the_primary_key_despite_stale_statistics():
    enqueue_jobs(1000, queue_name="others")
    with connection.cursor() as cursor:
        cursor.execute("ANALYZE django_backwave_job")  # while none waits
    enqueue_job(parent := enqueue_job())
    enqueue_jobs(1000, enqueue_job())
    job = start_job(parent)

    with transaction.atomic():
        sent = [
            each
            for each in capture_statements(lambda: settle_job(job))
            if each[0].startswith(("SELECT", "UPDATE"))
        ]
        used = {node.get("Index Name") for each in sent for node in plan_nodes(explain_analyze(*each))}

    assert "django_backwave_job_pkey" in used
    assert "backwave_waiting" not in used
