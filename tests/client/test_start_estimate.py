"""A running job's estimated start is shortly before the real one, however long the job has waited."""

from datetime import timedelta

import pytest

from django_backwave.base.timestamps import to_utc
from django_backwave.models import Job, Worker
from django_backwave.store.database.clock import read
from tests.api import handlers
from tests.support.factories import claim

pytestmark = pytest.mark.django_db


def claim_after_backlog(clock, *, workers_lease, own_lease=None, has_worker_row=True):
    """Return the result of a job that is claimed after two hours, and the time of that claim."""
    result = handlers.send_receipt.enqueue(7)
    Job.objects.update(lease_seconds=own_lease)
    clock.advance(timedelta(hours=2))
    now = read("default")
    if has_worker_row:
        seen_at = now - timedelta(seconds=9)
        Worker.objects.create(name="a", pid=1, started_at=seen_at, seen_at=seen_at, names=[], concurrency=1)
    claim("mail", 1, worker="a", lease=workers_lease, using="default", now=now)
    return result, now


@pytest.mark.parametrize("use_tz", [True, False])
@pytest.mark.parametrize(
    "leases",
    [
        {"workers_lease": 60},
        {"workers_lease": 60, "has_worker_row": False},
        {"workers_lease": 3600},
        {"workers_lease": 60, "own_lease": 3600},
        {"workers_lease": 60, "own_lease": 5},
    ],
    ids=str,
)
def test_estimate_is_just_before_the_claim_and_stays_there_if_the_worker_dies(
    settings, clock, leases, use_tz
):
    settings.USE_TZ = use_tz
    result, claimed_at = claim_after_backlog(clock, **leases)

    result.refresh()
    estimate = result.started_at
    assert claimed_at - timedelta(seconds=30) < to_utc(estimate) <= claimed_at
    assert result.last_attempted_at == estimate

    clock.advance(timedelta(minutes=59, seconds=30))
    result.refresh()
    assert result.started_at == estimate


def test_long_lease_of_an_unknown_worker_does_not_make_the_estimate_too_late(clock):
    result, claimed_at = claim_after_backlog(clock, workers_lease=3600, has_worker_row=False)
    clock.advance(timedelta(minutes=10))

    result.refresh()

    assert result.started_at <= claimed_at


def test_estimate_stays_before_the_claim_if_heartbeats_skip_the_jobs_locked_row(clock):
    result, claimed_at = claim_after_backlog(clock, workers_lease=60)
    clock.advance(timedelta(seconds=50))
    Worker.objects.update(seen_at=read("default"))

    result.refresh()

    assert result.started_at <= claimed_at


def test_slightly_longer_lease_does_not_make_the_estimate_too_late_without_a_backlog(clock):
    result = handlers.send_receipt.enqueue(7)
    claimed_at = read("default")
    claim("mail", 1, worker="a", lease=75, using="default", now=claimed_at)
    clock.advance(timedelta(seconds=8))

    result.refresh()

    assert result.started_at <= claimed_at
