"""G9: the report of an attempt that has given up writes no outcome, even under a live lease."""

import pytest

from django_backwave.core.outcome import Released
from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.states import JobState
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.settle.settle import settle_and_claim
from tests.store.races import rows_locked
from tests.support.factories import (
    FAILED,
    LEASE,
    NOW,
    OTHER_WORKER,
    SUCCEEDED,
    WORKER,
    attempts_of,
    claimed_job,
    job_row,
    make_report,
    settle_reports,
    snapshot_tables,
)

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize("outcome", [SUCCEEDED, FAILED, Released()], ids=["success", "failure", "release"])
def test_report_is_stale_and_lets_the_lease_lapse(outcome):
    given_up, other = claimed_job(), claimed_job()

    verdicts = settle_reports(make_report(given_up, outcome, has_given_up=True), make_report(other))

    assert verdicts == [SettleVerdict.STALE, SettleVerdict.APPLIED]
    assert job_row(given_up).job_state is JobState.RUNNING
    assert job_row(given_up).lease_expires_at == NOW
    assert attempts_of(given_up) == []


def test_report_that_is_sent_with_a_claim_is_stale_too():
    job = claimed_job()
    reports, request = [make_report(job, has_given_up=True)], ClaimRequest("default", 1, slots=1, lease=LEASE)

    verdicts, _ = settle_and_claim(
        reports, request, worker=WORKER, unroutable_grace=0, using="default", now=NOW
    )

    assert verdicts == {job.key: SettleVerdict.STALE}


def test_report_leaves_another_workers_lease_alone():
    job = claimed_job(worker=OTHER_WORKER)
    before = snapshot_tables()

    assert settle_reports(make_report(job, has_given_up=True)) == [SettleVerdict.STALE]
    assert snapshot_tables() == before


@pytest.mark.django_db(transaction=True)
def test_report_for_a_locked_row_is_tried_again():
    job = claimed_job()

    with rows_locked(job):
        assert settle_reports(make_report(job, has_given_up=True)) == [SettleVerdict.LOCKED]
