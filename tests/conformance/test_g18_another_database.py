"""G18: one job in the jobs' database for each enqueue that was committed in an outbox."""

from contextlib import suppress
from datetime import timedelta

import pytest
from django.db import transaction

from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.testing import run_jobs, virtual_clock
from tests.amqp.support import Crash, crashing_at, echo

pytestmark = [pytest.mark.guarantee("G18"), pytest.mark.django_db(transaction=True, databases="__all__")]


@pytest.fixture(params=[("default", "other"), ("other", "default")], ids=" to ".join)
def outbox_and_job_aliases(request, settings):
    """The outbox, and the jobs' database."""
    settings.BACKWAVE = {"DATABASE": request.param[1], "OTHER_DATABASES": [request.param[0]]}
    return request.param


def test_a_job_commits_with_the_callers_transaction(outbox_and_job_aliases):
    outbox, home = outbox_and_job_aliases
    with suppress(Crash), transaction.atomic(using=outbox):
        echo.using(outbox=outbox).enqueue("rolled back")
        raise Crash
    with transaction.atomic(using=outbox):
        result = echo.using(outbox=outbox).enqueue("committed")
    assert not Job.objects.using(home).exists()

    run_jobs(database=outbox)

    assert [(run.result.id, run.result.output) for run in run_jobs()] == [(result.id, "committed")]


def test_a_repeated_delivery_makes_no_second_job(outbox_and_job_aliases):
    outbox, _ = outbox_and_job_aliases
    echo.using(outbox=outbox).enqueue(1)
    with crashing_at("deliver: enqueued"), pytest.raises(Crash):
        run_jobs(database=outbox)
    assert len(run_jobs()) == 1

    [again] = run_jobs(database=outbox, until=timedelta(minutes=1))

    assert (again.outcome, run_jobs(until=timedelta(hours=1))) == ("succeeded", [])


@pytest.mark.parametrize(("days", "jobs"), [(6.9, 1), (7.1, 0)])
def test_outbox_job_older_than_seven_days_is_dead_lettered_undelivered(outbox_and_job_aliases, days, jobs):
    outbox, home = outbox_and_job_aliases
    echo.using(outbox=outbox).enqueue(1)
    with virtual_clock() as clock:
        clock.advance(timedelta(days=days))
        [run] = run_jobs(database=outbox)

    assert Job.objects.using(home).count() == jobs
    assert run.result.state is (JobState.SUCCEEDED if jobs else JobState.DEAD_LETTERED)
    assert jobs or "was not delivered by" in run.result.cause
