"""A requeue runs a job with its own arguments, even if a newer generation of its key has run since."""

import pytest

from django_backwave import job, operations
from django_backwave.testing import run_jobs

pytestmark = pytest.mark.django_db

prices = []


@job(key="price", on_conflict="replace", unique_for="pending", max_attempts=1)
def publish(price):
    prices.append(price)


class ListThatFailsOnAppend(list):
    def append(self, price):
        raise ConnectionError


@pytest.fixture
def create_failed_job(monkeypatch):
    prices.clear()

    def fail(price):
        result = publish.enqueue(price)
        with monkeypatch.context() as patch:
            patch.setitem(globals(), "prices", ListThatFailsOnAppend())
            run_jobs(raise_errors=False)
        return result

    return fail


@pytest.mark.parametrize("by_id", [True, False])
def test_an_old_generation_runs_after_a_newer_one_with_a_warning(create_failed_job, caplog, by_id):
    old = create_failed_job(10)
    new = publish.enqueue(20)
    run_jobs()

    if by_id:
        operations.requeue([old.id])
    else:
        operations.requeue_matching(error="ConnectionError")
    run_jobs()

    assert prices == [20, 10]
    assert f"action=old_generation job={old.id} newest={new.id}:" in caplog.text


def test_of_generations_that_are_requeued_together_only_the_newest_runs(create_failed_job, caplog):
    create_failed_job(10), create_failed_job(20)

    operations.requeue_matching(error="ConnectionError")
    run_jobs()

    assert prices == [20]
    assert "old_generation job=" not in caplog.text
