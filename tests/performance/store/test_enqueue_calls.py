"""The package's Python calls for each job of `enqueue_many()` must not grow. Timings would be too noisy."""

import sys
from collections import Counter

import pytest

from django_backwave import enqueue_many, job
from django_backwave.models import Job

pytestmark = [pytest.mark.django_db, pytest.mark.only_on("postgres")]

JOBS = 1000
MAX_CALLS_PER_JOB = 21


@job
def take_one_number(number: int) -> None: ...


def count_package_calls(function):
    """Call the function, and return how often it has called each function of the package."""
    calls = Counter()

    def count(frame, event, _):
        module = frame.f_globals.get("__name__", "")
        if event == "call" and module.startswith("django_backwave."):
            calls[f"{module}:{frame.f_code.co_qualname}"] += 1

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        function()
    finally:
        sys.setprofile(previous)
    return calls


def test_calls_for_each_job_of_a_bulk_enqueue_have_not_grown():
    pairs = [((number,), {}) for number in range(JOBS)]
    enqueue_many(take_one_number, pairs[:2])  # imports modules, and fills caches

    calls = count_package_calls(lambda: enqueue_many(take_one_number, pairs))

    assert Job.objects.count() == 2 + JOBS
    per_job = {name: round(count / JOBS) for name, count in calls.items() if round(count / JOBS)}
    assert 0 < sum(per_job.values()) <= MAX_CALLS_PER_JOB, per_job
