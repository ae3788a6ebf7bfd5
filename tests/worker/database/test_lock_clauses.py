"""A worker's joins name the tables that they lock."""

import pytest

from django_backwave import JobState
from tests.store.limits.handlers import single
from tests.support.processes import WAIT_TIMEOUT
from tests.worker.support import start_blocking_job, wait_for_renewal, wait_for_state, worker


@pytest.mark.django_db(transaction=True)
@pytest.mark.only_on("postgres")
@pytest.mark.slow
def test_jobs_run_in_a_project_that_refuses_for_update_without_of(tmp_path):
    with worker(BACKWAVE_TEST_MODULES="tests.store.limits.handlers tests.worker.database.lock_clause_check"):
        held = start_blocking_job(tmp_path / "job")
        wait_for_renewal(held.job)
        held.go()
        wait_for_state(held.job, JobState.SUCCEEDED)
        single.enqueue("tenant", 0).wait(WAIT_TIMEOUT)
