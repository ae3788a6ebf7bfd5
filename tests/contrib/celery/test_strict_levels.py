"""At a strict isolation level, an atomic task commits before Celery stores and announces its success."""

from unittest import mock

import pytest
from celery import chord, signals
from django.contrib.auth.models import Group
from django.db import OperationalError, connection

from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.database import failpoint
from django_backwave.testing import run_jobs
from tests.store.isolation_levels import set_session_level
from tests.support.factories import second_connection

pytestmark = [pytest.mark.only_on("postgres", "mysql"), pytest.mark.django_db(transaction=True)]


@pytest.fixture(autouse=True)
def _strict_session(transactional_db):
    set_session_level("SERIALIZABLE")
    yield
    failpoint.disarm()
    connection.close()


@pytest.fixture
def _conflict_at_first_commit():
    conflict = OperationalError(1020, "Record has changed since last read")
    failpoint.arm("permit: used", mock.Mock(side_effect=[conflict, None]))


@pytest.fixture
def committed_at_success():
    """For each ``task_success`` of the task `books`: how many of its rows another connection could see."""
    counts = []

    def count(sender, **_):
        if sender.name == "books":
            with second_connection() as other:
                counts.append(Group.objects.using(other).count())

    signals.task_success.connect(count)
    yield counts
    signals.task_success.disconnect(count)


def outcomes():
    return [each.outcome for each in run_jobs()]


@pytest.mark.usefixtures("_conflict_at_first_commit")
def test_a_task_that_conflicts_announces_one_success_after_its_commit(tasks, committed_at_success):
    result = tasks.books.delay("kept")

    assert outcomes() == ["released", "succeeded"]
    assert committed_at_success == [1]
    assert result.get(timeout=1) == "kept"
    assert Job.objects.get().output == "'kept'"


@pytest.mark.usefixtures("_conflict_at_first_commit")
def test_the_next_task_of_a_chain_commits_with_the_task(tasks, committed_at_success):
    (tasks.books.s("kept") | tasks.note.s()).delay()

    assert outcomes() == ["released", "succeeded", "succeeded"]
    assert committed_at_success == [1]


def test_a_task_that_a_callback_sends_is_not_lost_in_a_chain(tasks):
    (tasks.books_and_confirms.s("kept") | tasks.add.s("!")).delay()

    run_jobs()

    assert sorted(Job.objects.values_list("name", flat=True)) == ["add", "books_and_confirms", "note"]


def test_a_crash_after_the_commit_does_not_lose_the_chain(tasks):
    jobs_at_commit = []
    failpoint.arm("permit: committed", lambda: jobs_at_commit.append(Job.objects.count()))
    (tasks.books.s("kept") | tasks.note.s()).delay()

    run_jobs()

    assert jobs_at_commit == [2]


@pytest.mark.usefixtures("_conflict_at_first_commit")
def test_a_chord_counts_a_member_that_conflicts_once(tasks, chord_member_states):
    chord([tasks.books.s("kept")], tasks.note.s()).delay()

    run_jobs(limit=3)

    assert chord_member_states == ["SUCCESS"]


def test_a_task_that_raises_commits_nothing(tasks):
    tasks.books.delay("lost", "fail")

    run_jobs(raise_errors=False)

    assert (Job.objects.get().state, Group.objects.count()) == (JobState.DEAD_LETTERED, 0)
