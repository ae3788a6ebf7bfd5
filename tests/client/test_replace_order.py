"""With ``on_conflict="replace"``, the newest arguments are the last to run."""

from datetime import timedelta

import pytest

from django_backwave import JobState, enqueue_many, job
from django_backwave.testing import run_jobs

pytestmark = [pytest.mark.django_db]

pushed, meanwhile = [], []


@job(key="push", on_conflict="replace", unique_for="pending", max_attempts=2, takes_context=True)
def push(context, price, failures=0):
    while meanwhile:
        push.enqueue(meanwhile.pop(0))
    if context.attempt <= failures:
        raise ConnectionError
    pushed.append(price)


@pytest.fixture(autouse=True)
def nothing_pushed():
    pushed.clear()


@pytest.mark.parametrize(("failures", "wanted"), [(1, [10, 13]), (2, [13])])
def test_a_replacement_comes_after_a_job_that_waits_for_its_retry(failures, wanted):
    push.enqueue(10, failures)
    run_jobs(raise_errors=False)

    first, _ = enqueue_many(push, [((11,), {}), ((12,), {})])
    last = push.enqueue(13)

    assert (last.id, first.state, last.state) == (first.id, JobState.WAITING, JobState.WAITING)
    run_jobs(until=timedelta(hours=1), raise_errors=False)
    assert pushed == wanted


def test_a_replacement_comes_after_a_running_job_that_then_fails():
    push.enqueue(10, 1)
    meanwhile[:] = [11, 12]

    run_jobs(until=timedelta(hours=1), raise_errors=False)

    assert pushed == [10, 12]
