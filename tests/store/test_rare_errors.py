"""Paths of the store that only a long lock or an untimely outage reaches."""

from __future__ import annotations

import pytest
from django.db import DataError, OperationalError

from django_backwave.core.keys import Admission
from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.enqueue.unique import generations as locking
from django_backwave.store.settle import settle
from tests.store.keyed_jobs import claim_next, enqueue, enqueue_expecting_conflict, generations
from tests.store.races import run_behind_transaction
from tests.support.factories import (
    attempt_outcomes,
    claimed_job,
    make_report,
    settle_reports,
    snapshot_tables,
)

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.only_on("mysql")
class TestALockThatOutlastsThePolling:
    @pytest.fixture(autouse=True)
    def _a_pending_job(self, monkeypatch):
        monkeypatch.setattr(locking, "LOCK_RETRY_SECONDS", (0.0,))
        enqueue()

    def test_the_enqueue_waits_and_then_replaces_the_job(self):
        def lock(other):
            Job.objects.using(other).select_for_update().get()

        assert run_behind_transaction(lock, lambda: enqueue(on_conflict="replace", priority=5)) == [
            (Admission.REPLACE, 1)
        ]
        assert Job.objects.get().priority == 5

    def test_a_job_that_was_claimed_during_the_wait_is_not_replaced(self):
        landed = run_behind_transaction(
            lambda other: claim_next(using=other), lambda: enqueue_expecting_conflict(on_conflict="replace")
        )

        assert landed.admission is Admission.BUSY
        assert generations() == [(1, JobState.RUNNING)]


@pytest.mark.parametrize("earlier", [[], [DataError("too long")]], ids=["outcome", "replacement failure"])
def test_an_outage_during_a_settle_is_raised_and_is_no_failure_of_the_job(monkeypatch, earlier):
    """The database is back at once, so a settle that wrote a failure instead would succeed in that."""
    job, outage = claimed_job(), OperationalError("the server has gone away")
    before, errors, write = snapshot_tables(), [*earlier, outage], settle._write_outcomes_and_effects

    def flaky(*args, **kwargs):
        if errors:
            raise errors.pop(0)
        return write(*args, **kwargs)

    monkeypatch.setattr(settle, "_write_outcomes_and_effects", flaky)

    with pytest.raises(OperationalError, match="gone away"):
        settle_reports(make_report(job))

    assert snapshot_tables() == before
    assert settle_reports(make_report(job, sent_before=True)) == [SettleVerdict.APPLIED]
    assert attempt_outcomes(job) == [(1, "succeeded")]
