"""The rule `failing` tells a loop that advances through errors from one that is stuck."""

from datetime import timedelta

import pytest

from django_backwave import Backoff, job, operations
from django_backwave.models import Mark
from django_backwave.monitoring import rules
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.testing import run_jobs
from tests.app.models import Account
from tests.features.steps.loops.support import create_accounts
from tests.monitoring.support import add_to_tally

pytestmark = pytest.mark.django_db

failed_pks = set()


@job(takes_context=True, steps=["call"], max_attempts=100, backoff=Backoff(base=3600, cap=3600))
def call_flaky_api(context, always_fails_at):
    def call(account):
        if account.pk == always_fails_at or account.pk not in failed_pks:
            failed_pks.add(account.pk)
            raise OSError

    context.each("call", Account.objects.all(), call)


def fail_every_four_minutes(clock, always_fails_at):
    failed_pks.clear()
    create_accounts(50)
    result = call_flaky_api.enqueue(always_fails_at)
    for _ in range(14):
        clock.advance(timedelta(minutes=4))
        operations.run_now([result.id])
        assert [run.outcome for run in run_jobs(limit=1, raise_errors=False)] == ["failed"]
        add_to_tally(1, "OSError", name=call_flaky_api.job_name, now=clock.now)


def failing_texts():
    return [each.text for each in rules.find_concerns(Metrics("default"), ["failing"])]


def test_a_loop_that_advances_is_not_failing_but_its_errors_are_counted(clock):
    fail_every_four_minutes(clock, always_fails_at=None)

    assert failing_texts() == []
    assert Metrics("default").failures == {(call_flaky_api.job_name, "OSError"): (14, 14)}


@pytest.mark.parametrize("always_fails_at", [1, 3], ids=["never_advanced", "advanced_long_ago"])
def test_a_loop_that_is_stuck_at_a_row_is_failing(clock, always_fails_at):
    fail_every_four_minutes(clock, always_fails_at)

    assert ["14 of 14 attempts" in each for each in failing_texts()] == [True]


def test_a_loop_whose_mark_cannot_be_read_is_failing(clock):
    fail_every_four_minutes(clock, always_fails_at=None)
    Mark.objects.update(detail="{")

    assert len(failing_texts()) == 1
