"""A `@task` takes the dict keys that Django's backends take, and gets them as strings."""

import json
from enum import IntEnum

import pytest

from django_backwave import job
from django_backwave.exceptions import InvalidArguments
from django_backwave.testing import assert_enqueued, assert_not_enqueued, run_jobs
from tests.contract.django_tasks import handlers

pytestmark = pytest.mark.usefixtures("backwave_backend")
Size = IntEnum("Size", "SMALL LARGE")


@pytest.mark.parametrize("key", [7, -(2**70), 1.5, 1e22, float("inf"), True, None, Size.LARGE])
def test_key_arrives_as_the_string_that_json_makes_of_it(define_task, key):
    define_task("give").enqueue({key: 3}, nested=[{"a": {key: 4}}])

    [run] = run_jobs()

    assert run.result.output == json.loads(json.dumps([[{key: 3}], {"nested": [{"a": {key: 4}}]}]))


@pytest.mark.parametrize("value", [{7: 3, "7": 4}, {None: 3, "null": 4}, {b"a": 3, "a": 4}])
def test_keys_that_would_collide_are_refused(define_task, value):
    with pytest.raises(InvalidArguments, match=r"Dict keys that become the same string .* in args\[0\]"):
        define_task("give").enqueue(value)


def test_job_still_refuses_a_key_that_is_no_string():
    with pytest.raises(InvalidArguments, match=r"Dict key that is not a string \(7\)"):
        job(handlers.give).enqueue({7: 3})


def test_assert_enqueued_finds_the_task_by_the_keys_that_it_was_given(define_task):
    restock = define_task("give")
    restock.enqueue({7: 3})

    assert_enqueued(restock, {7: 3})
    assert_enqueued(restock, {"7": 3})
    assert_not_enqueued(restock, {8: 3})
