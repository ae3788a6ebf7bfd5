"""Jobs that cannot be read are set aside, each with what stood in it; all others go on."""

from __future__ import annotations

import pytest
from django.db.models.functions import Upper
from django.urls import reverse

from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Job
from django_backwave.models.readable import skipping_unreadable
from django_backwave.monitoring.doctor import Severity
from django_backwave.monitoring.doctor.diagnosis import run_all_checks
from django_backwave.store.claim.claim import scan
from django_backwave.store.common.quarantine import quarantine_unreadable_jobs
from django_backwave.store.database import compiled
from django_backwave.store.maintenance.expire import expire, expire_dead_worker
from django_backwave.store.operate import actions
from tests.admin.conftest import staff_client
from tests.stress.fuzz.corrupt_rows import write_literal
from tests.support.factories import (
    FAILED,
    NOW,
    WORKER,
    claim,
    claimed_job,
    job_row,
    make_report,
    now_plus,
    ready_job,
    settle_reports,
    snapshot_tables,
)

# SQLite's columns hold anything.
pytestmark = [pytest.mark.django_db, pytest.mark.only_on("sqlite")]


def claim_ids(limit=10, now=NOW):
    return [job.job_id for job in claim("default", limit, worker=WORKER, lease=60, using="default", now=now)]


def sweep_expired_leases(now):
    return [each.key.job_id for each in expire(jitter=lambda: 0.5, using="default", now=now)]


def quarantine_jobs(now=NOW, **options):
    return quarantine_unreadable_jobs(using="default", now=now, **options)


def test_unreadable_job_is_quarantined_with_the_bad_values_in_its_cause():
    bad, good = ready_job(), ready_job()
    write_literal(Job, bad.pk, "max_attempts", "'many'")
    write_literal(Job, bad.pk, "due_at", "5")

    assert claim_ids() == [good.pk]

    job = job_row(bad)
    assert (job.job_state, job.finished_at, job.attempt) == (JobState.QUARANTINED, NOW, 0)
    assert job.cause == "Could not be read, and was replaced: due_at ('5'), max_attempts ('many')."
    assert (job.due_at, job.max_attempts, job.payload) == (NOW, 0, bad.payload)


def test_quarantined_unreadable_job_can_be_requeued():
    bad = ready_job()
    write_literal(Job, bad.pk, "priority", "'high'")
    assert claim_ids() == []

    actions.requeue([bad.pk], reset_failures=True, actor="ann", using="default", now=NOW)

    assert claim_ids() == [bad.pk]


def test_many_unreadable_jobs_do_not_block_a_readable_one():
    """More than one slice of them, and in front of it in every order."""
    for _ in range(130):
        write_literal(Job, ready_job(priority=100).pk, "backoff_base", "'long'")
    good = ready_job()

    assert claim_ids(limit=1) == [good.pk]


def test_long_unreadable_value_is_truncated_in_the_cause():
    bad = ready_job()
    write_literal(Job, bad.pk, "name", f"CAST('{'x' * 1000}' AS BLOB)")

    quarantine_jobs()

    assert len(job_row(bad).cause) < 300
    assert job_row(bad).name == "x" * 1000


@pytest.mark.parametrize("column", ["worker", "failures", "backoff_cap"])
def test_sweep_quarantines_an_unreadable_job_and_continues(column):
    bad, good = claimed_job(), claimed_job()
    write_literal(Job, bad.job_id, column, "x'ff'")

    assert sweep_expired_leases(now=now_plus(100)) == [good.job_id]

    assert job_row(bad).job_state is JobState.QUARANTINED
    assert (job_row(bad).worker, job_row(bad).lease_expires_at) == ("", None)


def test_unreadable_attempt_number_is_restored_from_the_history():
    job = claimed_job()
    settle_reports(make_report(job, FAILED))
    assert Attempt.objects.get().number == 1
    write_literal(Job, job.job_id, "attempt", "'first'")

    quarantine_jobs()

    assert job_row(job).attempt == 1


def test_unreadable_job_with_a_live_lease_is_not_quarantined():
    """Its own report needs nothing of the row but the guard's columns."""
    job = claimed_job()
    write_literal(Job, job.job_id, "backoff_base", "'long'")

    assert quarantine_jobs(now=now_plus(59)) == 0
    settle_reports(make_report(job))

    assert job_row(job).job_state is JobState.SUCCEEDED


def test_unreadable_job_of_a_dead_worker_is_quarantined():
    bad, good = claimed_job(), claimed_job()
    write_literal(Job, bad.job_id, "backoff_base", "'long'")

    ended = expire_dead_worker(WORKER, ordered=False, jitter=lambda: 0.5, using="default", now=now_plus(1))

    assert [each.key.job_id for each in ended] == [good.job_id]
    assert job_row(bad).job_state is JobState.QUARANTINED


@pytest.mark.parametrize("state", [JobState.SUCCEEDED, JobState.CANCELLED, JobState.DEAD_LETTERED])
def test_unreadable_finished_job_is_not_quarantined(state):
    job = ready_job(state=state, finished_at=NOW)
    write_literal(Job, job.pk, "max_attempts", "'many'")

    assert quarantine_jobs() == 0


def test_unrelated_claim_error_propagates_and_quarantines_nothing(monkeypatch):
    """Nothing is found to set aside, so the error is the caller's."""
    from django_backwave.store.claim import claim as claiming

    def fail(*_, **__):
        raise ZeroDivisionError

    monkeypatch.setattr(claiming, "get_engine", fail)
    ready_job()
    before = snapshot_tables()

    with pytest.raises(ZeroDivisionError):
        claim_ids()

    assert snapshot_tables() == before


def test_unreadable_row_in_another_queue_adds_no_query_to_a_scan(django_assert_num_queries):
    """Not a statement more, whatever stands in rows that they do not come across."""
    write_literal(Job, ready_job(queue="other").pk, "backoff_base", "'long'")
    ready_job()
    with django_assert_num_queries(3):
        scan(["default"], using="default", now=NOW)


def test_doctor_reports_unreadable_rows():
    write_literal(Job, ready_job().pk, "backoff_base", "'long'")
    write_literal(Job, claimed_job().job_id, "due_at", "'soon'")

    found = {result.check: result for result in run_all_checks(known=[], using="default", now=NOW)}

    told = found["unreadable-rows"]
    assert told.severity is Severity.ERROR
    assert told.text == "2 jobs with values that cannot be read, in backoff_base, due_at."


def test_skipping_leaves_out_only_rows_whose_selected_values_are_unreadable():
    bad, good = ready_job(), ready_job()
    write_literal(Job, bad.pk, "name", "CAST(x'ff' AS TEXT)")

    with skipping_unreadable():
        jobs = Job.objects.using("default").order_by("pk")
        assert list(jobs.all()) == [good]
        assert list(jobs.values_list(Upper("name"), flat=True)) == [good.name.upper()]
        assert list(jobs.defer("name")) == [bad, good]
        assert jobs.count() == 2


def test_skipping_unreadable_does_not_leak_into_cached_statements():
    @compiled.cached_statement
    def attempts(*, using):
        return compiled.compile_select(Job.objects.using(using).values_list("max_attempts"))

    write_literal(Job, ready_job().pk, "max_attempts", "'many'")
    with skipping_unreadable():
        attempts(using="default")

    assert attempts(using="default") == [("many",)]


def test_changelist_omits_unreadable_rows_with_a_warning():
    bad, good = ready_job(), ready_job()
    write_literal(Job, bad.pk, "priority", "'high'")

    page = staff_client("root", superuser=True).get(reverse("admin:django_backwave_job_changelist"))

    assert list(page.context["cl"].result_list) == [good]
    assert "Some rows contain invalid values" in page.text


def test_admin_action_works_while_another_row_is_unreadable():
    bad, good = ready_job(), ready_job()
    write_literal(Job, bad.pk, "due_at", "'31.12.2026'")

    form = {"action": "cancel_selected", "_selected_action": [str(good.pk)]}
    staff_client("root", superuser=True).post(reverse("admin:django_backwave_job_changelist"), form)

    assert job_row(good).state == JobState.CANCELLED
