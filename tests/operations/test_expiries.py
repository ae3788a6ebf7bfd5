"""No requeue or reschedule lets a job run after its expiry, unless somebody has chosen that very job."""

from datetime import timedelta

import pytest

from django_backwave import JobState, job, operations
from django_backwave.models import Action, Job
from django_backwave.operations import RequeueResult, RescheduleResult
from django_backwave.testing import run_jobs
from tests.admin.conftest import admin_url, page_messages, staff_client
from tests.admin.forms import confirm_all

pytestmark = [pytest.mark.django_db]

HOUR = timedelta(hours=1)


@job(max_attempts=1)
def remind_and_fail():
    raise ConnectionError


def dead_letter(expires):
    result = remind_and_fail.using(expires=expires).enqueue()
    run_jobs(raise_errors=False)
    return result


def row_of(result):
    return Job.objects.get(pk=result.id)


@pytest.mark.parametrize(
    "requeue",
    [lambda result: result.requeue(), lambda _: operations.requeue_matching(queue="default")],
    ids=["by id", "by a filter"],
)
def test_requeue_keeps_an_expiry_that_is_still_to_come(clock, requeue):
    result = dead_letter(HOUR)

    requeue(result)

    assert row_of(result).job_state is JobState.READY
    assert row_of(result).expires_at == clock.now + HOUR


def test_bulk_requeue_leaves_a_job_whose_expiry_has_passed(clock):
    expired, _, _ = dead_letter(HOUR), dead_letter(2 * HOUR), dead_letter(None)
    clock.advance(HOUR)

    matched = operations.requeue_matching(queue="default", actor="ana")

    assert matched.counts == {RequeueResult.EXPIRED: 1, RequeueResult.REQUEUED: 2}
    assert row_of(expired).job_state is JobState.DEAD_LETTERED
    assert not Action.objects.filter(job_id=expired.id).exists()


def test_requeue_by_id_removes_an_expiry_that_has_passed(clock):
    result = dead_letter(HOUR)
    clock.advance(HOUR)

    assert result.requeue() is RequeueResult.REQUEUED
    assert row_of(result).expires_at is None


def test_requeue_all_in_the_admin_reports_the_expired_jobs(clock):
    dead_letter(HOUR)
    clock.advance(HOUR)

    page = confirm_all(
        staff_client("root", superuser=True), admin_url("job", "matching_requeue"), follow=True
    )

    assert page_messages(page) == ["1 left out because it has expired (requeue it on its own page)"]


def test_reschedule_changes_only_the_jobs_that_outlast_the_new_time(clock):
    ended = dead_letter(HOUR)
    early, late = (remind_and_fail.using(expires=each).enqueue() for each in (HOUR, 2 * HOUR))

    answers = operations.reschedule([ended.id, early.id, late.id], clock.now + HOUR)

    assert answers[ended.id] is RescheduleResult.ALREADY_FINISHED
    assert answers[early.id] is RescheduleResult.PAST_EXPIRY
    assert answers[late.id] is RescheduleResult.RESCHEDULED
    assert row_of(early).due_at == clock.now
    assert [str(each.job_id) for each in Action.objects.all()] == [late.id]


def test_the_admin_refuses_a_due_time_after_the_expiry(clock):
    result = remind_and_fail.using(expires=HOUR).enqueue()

    page = staff_client("root", superuser=True).post(
        admin_url("job", "reschedule", result.id), {"due_at": "2999-01-01T12:00"}, follow=True
    )

    assert "the job expires by then" in page_messages(page)[0]
    assert row_of(result).due_at == clock.now
