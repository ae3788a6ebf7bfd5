"""Garbage by hand in a dead worker's used permit: the sweep ends that lease, and the others."""

import pytest

from django_backwave.core.states import JobState
from django_backwave.models import Job, Mark
from django_backwave.models.mark import PERMIT_NAME
from django_backwave.store.maintenance.expire import expire
from tests.stress.fuzz.corrupt_rows import EARLIER, corrupt_literals_for, write_literal
from tests.support.factories import OTHER_WORKER, claimed_job

pytestmark = [pytest.mark.slow, pytest.mark.django_db, pytest.mark.only_on("postgres", "mysql")]

SUCCESS = {"result": "paid", "detail": '{"tags":[["","paid"]],"progress":null}'}
RESET = {"detail": '{"max_attempts":7}'}

WRONG_SUCCESS_DETAILS = [
    '{"tags":7,"progress":null}',
    '{"tags":[[1,2,3]],"progress":null}',
    '{"tags":[],"progress":7}',
    '{"tags":[],"progress":"{"}',
    r'{"tags":[],"progress":"\u0000"}',
]
WRONG_RESET_DETAILS = [f'{{"max_attempts":{limit}}}' for limit in ('"many"', 0, -1, "true", 2**31)]


def abandon_job_with_used_permit(columns):
    job = claimed_job(worker=OTHER_WORKER, now=EARLIER)
    return Mark.objects.create(
        job_id=job.job_id, name=PERMIT_NAME, attempt=1, begun_at=EARLIER, done_at=EARLIER, **columns
    )


def abandon_jobs_with_corrupt_permits(columns, column):
    literals = [*corrupt_literals_for(Mark._meta.get_field(column)), "NULL"]
    permits = [abandon_job_with_used_permit(columns) for _ in literals]
    written = [
        write_literal(Mark, permit.pk, column, literal)
        for permit, literal in zip(permits, literals, strict=True)
    ]
    assert any(written)


def sweep():
    expire(jitter=lambda: 0.5, using="default")


@pytest.mark.parametrize(
    ("columns", "state"), [(SUCCESS, JobState.SUCCEEDED), (RESET, JobState.READY)], ids=["success", "reset"]
)
@pytest.mark.parametrize("column", ["attempt", "begun_at", "done_at", "result", "detail"])
def test_corrupt_permits_neither_stop_the_sweep_nor_change_their_jobs_outcomes(columns, state, column):
    abandon_jobs_with_corrupt_permits(columns, column)
    neighbour = claimed_job(worker=OTHER_WORKER, now=EARLIER)

    sweep()

    assert Job.objects.get(pk=neighbour.job_id).job_state is JobState.READY
    assert set(Job.objects.exclude(pk=neighbour.job_id).values_list("state", flat=True)) == {state.value}
    assert not Mark.objects.exists()


@pytest.mark.parametrize("detail", [None, "{", *WRONG_SUCCESS_DETAILS])
def test_job_keeps_its_output_and_is_logged_if_its_permits_detail_is_corrupt(detail, caplog):
    permit = abandon_job_with_used_permit(SUCCESS | {"detail": detail})

    sweep()

    job = Job.objects.get()
    assert (job.job_state, job.output, job.progress) == (JobState.SUCCEEDED, "paid", None)
    assert f"action=permit_unreadable job={permit.job_id}" in caplog.text


def test_job_succeeds_and_is_logged_if_its_permit_has_lost_the_output(caplog):
    permit = abandon_job_with_used_permit(SUCCESS)
    assert write_literal(Mark, permit.pk, "result", "NULL")

    sweep()

    job = Job.objects.get()
    assert (job.job_state, job.output) == (JobState.SUCCEEDED, None)
    assert f"action=permit_unreadable job={permit.job_id}" in caplog.text


@pytest.mark.parametrize("detail", ["{", *WRONG_RESET_DETAILS])
def test_job_keeps_its_limit_of_attempts_and_is_logged_if_its_reset_is_corrupt(detail, caplog):
    permit = abandon_job_with_used_permit({"detail": detail})
    limit = Job.objects.get().max_attempts

    sweep()

    job = Job.objects.get()
    assert (job.job_state, job.max_attempts) == (JobState.READY, limit)
    assert f"action=permit_unreadable job={permit.job_id}" in caplog.text


@pytest.mark.parametrize("columns", [SUCCESS, RESET, {}], ids=["success", "reset", "unused"])
def test_sound_permit_is_not_logged_as_unreadable(columns, caplog):
    abandon_job_with_used_permit(columns)

    sweep()

    assert not Mark.objects.exists()
    assert "permit_unreadable" not in caplog.text
