"""G10: the database's clock decides what is due and over; a worker's own can only end a lease early."""

from __future__ import annotations

import decimal
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest
from django.db import connection, transaction

from django_backwave.core.protocol import Renewal, SettleVerdict
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.claim.claim import scan
from django_backwave.store.database import clock
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.running.heartbeat import renew
from tests.store.races import rows_locked
from tests.support.factories import (
    LEASE,
    WORKER,
    claim,
    claimed_job,
    job_row,
    make_report,
    ready_job,
    second_connection,
    settle_reports,
)
from tests.support.processes import wait_until
from tests.worker.support import SHORT_LEASE, attempt_history, start_blocking_job, wait_for_state, worker

pytestmark = [pytest.mark.guarantee("G10"), pytest.mark.django_db(transaction=True)]

HOUR = timedelta(hours=1)


@pytest.fixture(params=[-5, 5], ids=["slow", "fast"])
def skewed_host_clock(request, monkeypatch):
    """Let this host's clock be hours away from the truth."""
    real = clock._host_now
    monkeypatch.setattr(clock, "_host_now", lambda: real() + request.param * HOUR)


def claim_jobs():
    return claim("default", 9, worker=WORKER, lease=LEASE, using="default")


def job_due_in(by):
    """Return a ready job that is due so long from now, by the database's clock."""
    job = ready_job(now=None)
    Job.objects.filter(pk=job.pk).update(due_at=clock.read("default") + by)
    return job


def test_only_due_jobs_are_claimed():
    past, _future = job_due_in(-HOUR), job_due_in(HOUR)

    assert [job.job_id for job in claim_jobs()] == [past.pk]
    assert 3500 < scan(None, using="default").due["default"] <= 3600


def test_a_job_is_due_at_the_instant_of_its_enqueue():
    ready_job(now=None)

    assert len(claim_jobs()) == 1


@pytest.mark.needs("server_clock")
@pytest.mark.usefixtures("skewed_host_clock")
def test_claim_ignores_host_clock_skew():
    past, _future = job_due_in(-HOUR), job_due_in(HOUR)

    assert [job.job_id for job in claim_jobs()] == [past.pk]


@pytest.mark.needs("server_clock")
@pytest.mark.usefixtures("skewed_host_clock")
def test_lease_sweep_ignores_host_clock_skew():
    live, over = claimed_job(now=None), claimed_job(now=None)
    Job.objects.filter(pk=over.job_id).update(lease_expires_at=clock.read("default") - HOUR)

    assert [swept.key for swept in expire(jitter=lambda: 0.0, using="default")] == [over.key]
    assert job_row(live).state == JobState.RUNNING


@pytest.mark.needs("server_clock")
@pytest.mark.usefixtures("skewed_host_clock")
def test_lease_renewal_ignores_host_clock_skew():
    job = claimed_job(now=None)

    assert renew({job.key: None}, worker=WORKER, lease=LEASE, using="default") == {job.key: Renewal.RENEWED}
    left = (job_row(job).lease_expires_at - clock.read("default")).total_seconds()
    assert LEASE - 20 < left <= LEASE


@pytest.mark.needs("server_clock")
@pytest.mark.usefixtures("skewed_host_clock")
def test_settle_ignores_host_clock_skew():
    live, over = claimed_job(now=None), claimed_job(now=None)
    Job.objects.filter(pk=over.job_id).update(lease_expires_at=clock.read("default"))

    assert settle_reports(make_report(live), make_report(over), now=None) == [
        SettleVerdict.APPLIED,
        SettleVerdict.STALE,
    ]


def test_fence_uses_the_statement_time_not_the_transaction_start():
    """On PostgreSQL `now()` stands still from BEGIN; a lease that ended since is over."""
    job = claimed_job(now=None, lease=0.3)
    with transaction.atomic():
        clock.read("default")
        _wait_for_database_time(job_row(job).lease_expires_at)
        assert settle_reports(make_report(job), now=None) == [SettleVerdict.STALE]


@pytest.mark.parametrize("rounding", [decimal.ROUND_DOWN, decimal.ROUND_UP])
def test_the_projects_decimal_context_does_not_round_the_time(rounding):
    """A worker's own threads have the context of the project's startup, and the time arrives as a Decimal."""
    before = clock.read("default")
    with decimal.localcontext(prec=6, rounding=rounding):
        read = clock.read("default")

    assert before <= read <= clock.read("default")


def _wait_for_database_time(instant):
    wait_until(lambda: clock.read("default") >= instant)


@contextmanager
def block_lease_renewal(job):
    """Keep a worker from renewing a lease: lock the row, or all of a database that has one lock."""
    if connection.vendor != "sqlite":
        with rows_locked(job):
            yield
    else:
        with second_connection() as other, transaction.atomic(using=other):
            yield


@pytest.mark.slow
def test_unrenewable_lease_stops_the_handler_and_its_late_report_is_stale(tmp_path):
    """Its handler is stopped by the monotonic clock; only the fence refuses."""
    with worker(*SHORT_LEASE) as process:
        held = start_blocking_job(tmp_path / "job", "wait_for_lost_lease")
        with block_lease_renewal(held.job):
            held.wait_for("ended 1")
            assert job_row(held.job).attempt == 1
            # By the database's clock it lasts a little longer, and could be renewed yet.
            _wait_for_database_time(job_row(held.job).lease_expires_at + timedelta(seconds=0.1))
        held.go()
        wait_for_state(held.job, JobState.SUCCEEDED)
        process.wait_for(f"job={held.job.pk}", "attempt=1", "outcome=stale", "refused=")

    assert attempt_history(held.job) == [(1, "abandoned"), (2, "succeeded")]


@pytest.mark.slow
def test_heartbeats_let_a_job_run_much_longer_than_its_lease(tmp_path):
    with worker(*SHORT_LEASE) as process:
        held = start_blocking_job(tmp_path / "job")
        _wait_for_database_time(datetime.now(UTC) + timedelta(seconds=12))
        held.go()
        wait_for_state(held.job, JobState.SUCCEEDED)
        process.wait_for(f"job={held.job.pk}", "outcome=succeeded")

    assert attempt_history(held.job) == [(1, "succeeded")]
