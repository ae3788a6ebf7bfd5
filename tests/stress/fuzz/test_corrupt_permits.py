"""Garbage by hand in a dead worker's used permit: the sweep ends that lease, and the others."""

import pytest

from django_backwave.core.states import JobState
from django_backwave.models import Job, Lease, Mark
from django_backwave.models.mark import PERMIT_NAME
from django_backwave.store.maintenance.expire import expire
from tests.stress.fuzz.corrupt_rows import EARLIER, write_literal
from tests.stress.fuzz.test_corrupt_side_tables import corrupt_literals_for
from tests.support.factories import OTHER_WORKER, claimed_job

pytestmark = [pytest.mark.slow, pytest.mark.django_db, pytest.mark.only_on("postgres", "mysql")]

SUCCESS = {"result": "paid", "detail": '{"tags":[["","paid"]],"progress":null}'}
RESET = {"detail": '{"max_attempts":7}'}

DETAILS_WITH_WRONG_VALUES = [
    """'{"tags":7,"progress":null}'""",
    """'{"tags":[[1,2,3]],"progress":null}'""",
    """'{"tags":[],"progress":7}'""",
    """'{"max_attempts":"many"}'""",
    """'{"max_attempts":-1}'""",
    """'{"max_attempts":99999999999}'""",
]


def abandon_job_with_used_permit(columns):
    job = claimed_job(worker=OTHER_WORKER, now=EARLIER)
    return Mark.objects.create(
        job_id=job.job_id, name=PERMIT_NAME, attempt=1, begun_at=EARLIER, done_at=EARLIER, **columns
    )


def abandon_jobs_with_corrupt_permits(columns, column):
    literals = [*corrupt_literals_for(Mark._meta.get_field(column)), "NULL"]
    if column == "detail":
        literals += DETAILS_WITH_WRONG_VALUES
    permits = [abandon_job_with_used_permit(columns) for _ in literals]
    written = [
        write_literal(Mark, permit.pk, column, literal)
        for permit, literal in zip(permits, literals, strict=True)
    ]
    assert any(written)
    return [permit.job_id for permit in permits]


def sweep():
    expire(jitter=lambda: 0.5, using="default")


@pytest.mark.parametrize("columns", [SUCCESS, RESET], ids=["success", "reset"])
@pytest.mark.parametrize("column", ["attempt", "begun_at", "done_at", "result", "detail"])
def test_corrupt_permits_do_not_stop_the_sweep(columns, column):
    abandon_jobs_with_corrupt_permits(columns, column)
    neighbour = claimed_job(worker=OTHER_WORKER, now=EARLIER)

    sweep()

    assert Job.objects.get(pk=neighbour.job_id).job_state is JobState.READY
    assert not Lease.objects.exists()
    assert not Mark.objects.exists()


def test_committed_job_does_not_run_again_because_its_permits_detail_is_corrupt():
    abandon_jobs_with_corrupt_permits(SUCCESS, "detail")

    sweep()

    assert set(Job.objects.values_list("state", "output")) == {(JobState.SUCCEEDED.value, "paid")}


def test_job_keeps_its_limit_of_attempts_and_is_logged_if_its_reset_is_corrupt(caplog):
    permit = abandon_job_with_used_permit({"detail": "{"})
    limit = Job.objects.get().max_attempts

    sweep()

    job = Job.objects.get()
    assert (job.job_state, job.max_attempts) == (JobState.READY, limit)
    assert f"action=permit_unreadable job={permit.job_id}" in caplog.text
