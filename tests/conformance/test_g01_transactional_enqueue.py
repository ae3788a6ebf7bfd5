"""G1: inside your transaction on the jobs' database, the job exists if and only if that one commits."""

from __future__ import annotations

import pytest
from django.db import connection, transaction

from django_backwave import enqueue_many
from django_backwave.core.states import JobState
from django_backwave.exceptions import ForeignTransaction
from django_backwave.models import Job, Tag
from tests.app.jobs import add
from tests.app.models import Entry
from tests.support.factories import second_connection
from tests.worker.support import run_worker

pytestmark = [pytest.mark.guarantee("G1"), pytest.mark.django_db(transaction=True)]
two_databases = pytest.mark.django_db(transaction=True, databases=["default", "other"])


def count_jobs(using="default") -> int:
    """Return how many jobs there are."""
    return Job.objects.using(using).count()


def test_a_job_is_seen_by_others_once_the_transaction_commits_and_not_before():
    with second_connection() as other:
        with transaction.atomic():
            add.enqueue(1)
            assert (count_jobs(), count_jobs(other)) == (1, 0)

        assert count_jobs(other) == 1
        assert Job.objects.using(other).get().state == JobState.READY


def test_a_transaction_that_rolls_back_leaves_no_job():
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        add.enqueue(1)
        raise ZeroDivisionError

    assert count_jobs() == 0


def test_savepoint_rollback_removes_only_the_job_enqueued_in_it():
    with transaction.atomic():
        kept = add.enqueue(1)
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            add.enqueue(2)
            raise ZeroDivisionError

    assert [str(job.pk) for job in Job.objects.all()] == [str(kept.id)]


def test_job_commits_or_rolls_back_with_the_callers_rows():
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        Entry.objects.create(key="order", value="")
        add.enqueue(1)
        raise ZeroDivisionError
    with transaction.atomic():
        Entry.objects.create(key="order", value="")
        add.enqueue(1)

    assert (Entry.objects.count(), count_jobs()) == (1, 1)


def test_without_a_transaction_the_job_is_there_when_enqueue_returns():
    with second_connection() as other:
        add.enqueue(1)
        assert count_jobs(other) == 1


def test_enqueue_many_is_all_or_nothing():
    with pytest.raises(TypeError):
        enqueue_many(add, [((1,), {}), ((2,), {"no_such_argument": 3})])
    assert count_jobs() == 0

    enqueue_many(add, [((1,), {}), ((2,), {})])
    assert count_jobs() == 2


def test_tags_belong_to_the_same_transaction():
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        add.using(tags=["urgent"]).enqueue(1)
        assert Tag.objects.count() == 1
        raise ZeroDivisionError

    assert (count_jobs(), Tag.objects.count()) == (0, 0)


def test_enqueue_registers_no_on_commit_callback():
    with transaction.atomic():
        add.enqueue(1)
        assert connection.run_on_commit == []


@two_databases
def test_transaction_only_on_another_database_raises_foreign_transaction():
    with (
        transaction.atomic(using="other"),
        pytest.raises(ForeignTransaction, match="A transaction is open on 'other', but jobs are stored on"),
    ):
        add.enqueue(1)

    assert count_jobs() == 0


@two_databases
def test_transactions_on_both_databases_are_fine():
    with transaction.atomic(using="other"), transaction.atomic():
        add.enqueue(1)

    assert count_jobs() == 1


@two_databases
def test_allow_separate_transaction_keeps_the_job_if_the_other_database_rolls_back(settings):
    settings.BACKWAVE = {"ALLOW_SEPARATE_TRANSACTION": True}

    with pytest.raises(ZeroDivisionError), transaction.atomic(using="other"):
        add.enqueue(1)
        raise ZeroDivisionError

    assert count_jobs() == 1, "and has given up this guarantee"


@pytest.mark.slow
def test_a_worker_runs_what_was_committed_and_nothing_else():
    with transaction.atomic():
        committed = add.enqueue(1, b=2)
    with transaction.atomic():
        add.enqueue(3)
        transaction.set_rollback(True)

    process = run_worker("--drain")

    committed.refresh()
    assert (process.code, committed.output, count_jobs()) == (0, 3, 1)
    assert len(process.lines_with("action=attempt_ended")) == 1
