"""Real workers count what the history has, and no lease waits for that.

BACKWAVE_TEST_FULL=1 gives the sizes of benchmarks/RESULTS.md, and `-s` shows the figures.
"""

import signal
import time
from collections import Counter
from contextlib import ExitStack
from datetime import UTC, datetime

import pytest
from django.db import transaction

from django_backwave.core.outcome import short_class_name
from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Lease, Tally
from django_backwave.store.enqueue.enqueue import insert_many
from django_backwave.store.reads.failures import error_class_expression
from tests.monitoring import handlers
from tests.monitoring.support import FULL_SIZE, tally_totals
from tests.support.factories import job_with_expired_lease, new_job, second_connection
from tests.support.processes import wait_until
from tests.worker.overrides import FREQUENT_TALLY_WRITES
from tests.worker.support import (
    BlockingJob,
    attempt_history,
    enqueue,
    enqueue_many,
    run_worker,
    wait_for_renewal,
    wait_for_state,
    worker,
)

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]

MODULES = {"BACKWAVE_TEST_MODULES": "tests.monitoring.handlers"}


def attempt_outcome_counts():
    ends = Attempt.objects.values_list("outcome", error_class_expression())
    return Counter((outcome, short_class_name(path)) for outcome, path in ends)


def test_tally_matches_the_attempt_history_after_a_drain(tmp_path):
    enqueue_many("write_to_journal", [[tmp_path / "journal", "x"]] * 200)
    enqueue("fail", "no", max_attempts=1), enqueue("snooze", tmp_path / "journal"), enqueue("unknown")
    handlers.atomic.enqueue(), handlers.slow.enqueue(), job_with_expired_lease(max_attempts=1)

    run_worker("--drain", overrides=FREQUENT_TALLY_WRITES, **MODULES)

    assert tally_totals() == attempt_outcome_counts()
    assert {outcome for outcome, _ in tally_totals()} >= {
        "succeeded",
        "failed",
        "snoozed",
        "unroutable",
        "timed_out",
        "abandoned",
    }


def test_the_supervisor_counts_a_job_that_kills_its_process(tmp_path):
    enqueue("kill_own_process", tmp_path / "journal", max_attempts=1, lease_seconds=600)
    with worker("--processes", "2") as process:
        wait_until(lambda: tally_totals() == {("abandoned", "AttemptAbandoned"): 1}, what=tally_totals)
        process.send(signal.SIGTERM)
        process.wait()


@pytest.mark.only_on("postgres", "mysql")
def test_leases_are_renewed_while_a_tally_row_is_locked(tmp_path):
    workers, seconds = (50, 40) if FULL_SIZE else (2, 0)
    options = {
        "BACKWAVE_TEST_MODULES": "tests.monitoring.large_tally",
        "overrides": {} if FULL_SIZE else FREQUENT_TALLY_WRITES,
    }
    with ExitStack() as stack:
        fleet = [
            stack.enter_context(worker("--concurrency", "1", "--poll", "2", **options))
            for _ in range(workers)
        ]
        held = [BlockingJob(tmp_path / str(number)) for number in range(workers)]
        for each in held:
            each.wait_for("started 1")
        # Rows of the present minute would be left behind by the clock, but each roll-up needs the totals.
        total = wait_until(Tally.objects.filter(span=0).first)
        with second_connection() as other, transaction.atomic(using=other):
            Tally.objects.using(other).select_for_update().get(pk=total.pk)
            wait_until(lambda: any(process.lines_with("action=tally_failed") for process in fleet))
            longest = longest_lease_renewal_gap(seconds)
            wait_for_renewal(held[0].job)
        for each in held:
            each.go()
        for each in held:
            wait_for_state(each.job, JobState.SUCCEEDED)
            assert attempt_history(each.job) == [(1, "succeeded")]
        assert not any(process.lines_with("action=heartbeat_failed") for process in fleet)
    print(f"\n{workers} workers that beat each second: at most {longest:.1f} s between two renewals")


def longest_lease_renewal_gap(seconds):
    ages, end = [], time.monotonic() + seconds

    def look():
        first = min(Lease.objects.values_list("lease_expires_at", flat=True))
        ages.append(60 - (first - datetime.now(UTC)).total_seconds())
        return time.monotonic() > end

    wait_until(look)
    return max(ages)


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("log", ["", "logged"] if FULL_SIZE else [""])
@pytest.mark.parametrize("mixed", [False, True] if FULL_SIZE else [False])
def test_tally_overhead_is_under_a_quarter_of_a_drain(mixed, log):
    """Mixed jobs alternate between two names, and each has a due time of its own."""
    jobs = [
        new_job(name=f"nothing{number % 2 * mixed}", run_after=datetime.now(UTC) if mixed else None)
        for number in range(100_000 if FULL_SIZE else 5_000)
    ]
    insert_many(jobs, using="default")
    process = run_worker(
        "--drain", BACKWAVE_TEST_MODULES="tests.monitoring.tally_cpu_timer", BACKWAVE_TEST_LOG=log
    )
    line = process.wait_for("share=")
    print(f"\n{len(jobs)} jobs, {mixed=}, {log=}: {line}")
    assert 0 < float(line.partition("share=")[2]) < 0.25  # loose, for a busy machine
