"""Tasks that a release has stored run with today's code."""

import pytest

from django_backwave import JobState
from django_backwave.models import Job
from django_backwave.testing import run_jobs, virtual_clock
from tests.kept.upgrades import DUMP_TIMES, load_and_migrate
from tests.store.migrate.releases import RELEASES


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("release", [each for each in RELEASES if each not in ("0.1.0", "0.2.0")])
def test_chain_stored_by_an_earlier_release_runs_to_completion(tasks, release):
    load_and_migrate(release, "celery.jsonl")
    assert Job.objects.filter(state=JobState.READY).count() == 1

    with virtual_clock(DUMP_TIMES[release]):
        run_jobs()

    jobs = {each.output: each for each in Job.objects.all()}
    assert [each.job_state for each in Job.objects.all()] == [JobState.SUCCEEDED] * 3
    assert jobs.keys() == {"3", "6", "10"}
    assert tasks.app.AsyncResult(jobs["10"].tags.get().value).result == 10
