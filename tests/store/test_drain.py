"""Which jobs make a drain fail."""

import pytest

from django_backwave import operations
from django_backwave.core.outcome import (
    BUSY_CAUSE,
    NO_CONNECTION_CAUSE,
    NO_RUNNER_CAUSE,
    NOT_BEGUN_CAUSE,
    Released,
    Snoozed,
    Unroutable,
)
from django_backwave.core.states import WAITING
from django_backwave.store.database import clock
from django_backwave.store.reads.drain_failures import find_job_left_by_worker_fault
from tests.support.factories import FAILED, claimed_job, make_report, ready_job, settle_reports

pytestmark = pytest.mark.django_db

NAME = "shop.send_receipt"


def job_left_behind(serves=bool, **changes):
    values = {"names": [NAME], "unable": (), "closed": ()} | changes
    return find_job_left_by_worker_fault(serves, **values, using="default")


def claim_and_settle(outcome):
    settle_reports(
        make_report(job := claimed_job(now=None, queue="mail"), outcome, started_after=None), now=None
    )
    return job


@pytest.mark.parametrize(
    "outcome",
    [
        Released(1.0, NO_CONNECTION_CAUSE),
        Released(1.0, BUSY_CAUSE),
        Unroutable(f"{NO_RUNNER_CAUSE}it exited", workers_fault=True),
        Unroutable(f"{NOT_BEGUN_CAUSE}hung"),
    ],
)
def test_unstartable_job_fails_only_a_drain_that_serves_it(outcome):
    job = claim_and_settle(outcome)

    assert job_left_behind() == (job.job_id, NAME)
    assert job_left_behind(serves=lambda queue: queue != "mail") is None
    assert job_left_behind(names=["other"]) is None


@pytest.mark.parametrize("outcome", [FAILED, Snoozed(1.0), Unroutable("its arguments do not fit")])
def test_failure_snooze_or_bad_arguments_do_not_fail_the_drain(outcome):
    claim_and_settle(outcome)

    assert job_left_behind() is None


@pytest.mark.parametrize("pause", [{"queue": "mail"}, {"name": NAME}])
def test_paused_job_does_not_fail_the_drain(pause):
    claim_and_settle(Released(1.0, NO_CONNECTION_CAUSE))
    operations.pause(**pause)

    assert job_left_behind() is None


@pytest.mark.parametrize("row", [{}, {"state": WAITING, "lane": "crm"}])
def test_due_job_that_the_worker_cannot_claim_fails_the_drain(row):
    ready_job(now=None, run_after=clock.add_seconds(clock.read("default"), 3600), **row)
    ready_job(now=None, state=WAITING)
    assert job_left_behind(unable=[NAME], closed=["default"]) is None

    job = ready_job(now=None, **row)

    assert job_left_behind() is None
    assert job_left_behind(unable=[NAME]) == job_left_behind(closed=["default"]) == (job.pk, NAME)
