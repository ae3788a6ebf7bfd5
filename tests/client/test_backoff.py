"""A backoff function chooses the delay after each failure."""

import pickle
from datetime import timedelta
from itertools import pairwise

import pytest

from django_backwave import Backoff, JobState, Retry, job
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Attempt
from django_backwave.testing import run_jobs

pytestmark = pytest.mark.django_db


def linear(exception, task_result):
    assert task_result.attempts == len(task_result.errors)
    answers = {"seconds": 30 * task_result.attempts, "delta": timedelta(minutes=5), "zero": 0, "word": "soon"}
    return (answers | {"none": None})[str(exception)]


@job(backoff=linear, max_attempts=3)
def plain(word):
    raise Retry(7, "none") if word == "retry" else OSError(word)


@job(backoff=linear, max_attempts=3, atomic=True)
def atomic(word):
    plain.func(word)


@job(backoff=linear, max_attempts=3)
async def async_handler(word):
    plain.func(word)


DELAYS = {"seconds": [30, 60], "delta": [300, 300], "zero": [1, 1], "none": [], "retry": [7, 7]}


@pytest.mark.parametrize("task", [plain, atomic, async_handler], ids=lambda task: task.name)
@pytest.mark.parametrize("word", [*DELAYS, "word", "raises"])
def test_backoff_function_sets_the_retry_delay_and_falls_back_to_default_if_broken(task, word, caplog):
    task.enqueue(word)

    result = run_jobs(until=timedelta(hours=1), raise_errors=False)[-1].result

    ends = Attempt.objects.order_by("number").values_list("finished_at", flat=True)
    assert [round((b - a).total_seconds()) for a, b in pairwise(ends)] == DELAYS.get(word, [2, 4])
    assert pickle.loads(pickle.dumps(result)).state is JobState.DEAD_LETTERED  # noqa: S301
    assert ("action=backoff_failed" in caplog.text) is (word not in DELAYS)


def test_backoff_function_is_refused_in_using_or_with_a_wrong_signature():
    for backoff in (linear, Backoff()):
        with pytest.raises(InvalidJob, match="cannot set or replace a backoff function"):
            plain.using(backoff=backoff)
    for backoff in (lambda task_result: 30, Backoff):
        with pytest.raises(InvalidJob, match="exception, task_result"):
            job(backoff=backoff)(plain.func)
