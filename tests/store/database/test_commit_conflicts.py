"""A COMMIT that a cluster refuses for another node's write is a lost deadlock, and nobody's failure."""

from unittest import mock

import pytest
from django.db import OperationalError, connection

from django_backwave.core.states import RUNNING
from django_backwave.models import Pause
from django_backwave.store.database.errors import is_deadlock, may_have_been_applied
from django_backwave.store.operate.pause import pause
from django_backwave.store.settle import atomic
from tests.features.schedules.support import (
    HOUR,
    SECOND,
    declare_schedule,
    enqueued_occurrences,
    poll_schedules,
    start_scheduler,
)
from tests.support.factories import NOW, WORKER, claimed_job, job_row, make_report

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(
    params=[
        (1213, "Deadlock found when trying to get lock; try restarting transaction"),
        (1180, "Got error 149 - 'Lock deadlock; Retry transaction' during COMMIT"),
        (3101, "Plugin instructed the server to rollback the current transaction."),
    ],
    ids=lambda each: str(each[0]),
)
def conflict_error(request):
    return OperationalError(*request.param)


def fail_next_commit(error):
    errors, commit = [error], connection._commit

    def refuse():
        if errors:
            raise errors.pop()
        commit()

    return mock.patch.object(connection, "_commit", refuse)


def test_commit_conflict_is_classified_as_a_deadlock_and_not_applied(conflict_error):
    assert (is_deadlock(conflict_error), may_have_been_applied(conflict_error)) == (True, False)


def test_another_error_during_commit_is_no_deadlock():
    assert not is_deadlock(OperationalError(1180, "Got error 28 - 'No space left on device' during COMMIT"))


def test_schedule_is_retried_after_a_commit_conflict_without_a_failure(conflict_error, clock):
    declare_schedule("@hourly")
    worker = start_scheduler()
    clock.advance(HOUR)

    with fail_next_commit(conflict_error):
        assert not worker.poll().failures
    assert enqueued_occurrences() == []

    clock.advance(5 * SECOND)
    poll_schedules(worker)
    assert enqueued_occurrences() == ["01 13:00"]


def test_commit_conflict_in_an_atomic_job_raises_database_busy(conflict_error):
    job, completion = claimed_job(), atomic.CompletionState()

    with (
        fail_next_commit(conflict_error),
        pytest.raises(atomic.DatabaseBusy, match="the commit was refused"),
        atomic.atomic_job_transaction(
            completion, job, worker=WORKER, report=lambda: make_report(job), using="default", now=NOW
        ),
    ):
        pass

    assert (completion.written, job_row(job).state) == (False, RUNNING)


def test_pause_is_retried_after_a_commit_conflict(conflict_error):
    with fail_next_commit(conflict_error):
        pause(Pause.Kind.QUEUE, "mail", using="default")

    assert Pause.objects.count() == 1
