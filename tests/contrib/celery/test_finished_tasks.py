"""Nothing that happens after a task's body has ended replaces that ending."""

from contextlib import contextmanager
from datetime import timedelta
from unittest import mock

import pytest
from django.contrib.auth.models import Group
from django.db import DataError, IntegrityError, connection, transaction
from django.db.models.signals import post_save

from django_backwave import JobState
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.support.processes import read_journal

pytestmark = pytest.mark.django_db


def run_and_get_outcomes():
    return [each.outcome for each in run_jobs(until=timedelta(minutes=5), raise_errors=False)]


@pytest.mark.parametrize("acks_late", [False, True])
@pytest.mark.parametrize(
    ("throws", "state"),
    [
        (ValueError, JobState.CANCELLED),
        ((KeyError, ValueError), JobState.CANCELLED),
        (KeyError, JobState.DEAD_LETTERED),
        (None, JobState.DEAD_LETTERED),
    ],
)
def test_throws_may_be_a_class_a_tuple_or_none(tasks, settings, throws, state, acks_late):
    settings.BACKWAVE = settings.BACKWAVE | {"CELERY_DISCARD_THROWS": True}
    with mock.patch.multiple(tasks.app.tasks["books"], throws=throws, acks_late=acks_late):
        sent = tasks.books.delay("refused", then="fail")
        assert len(run_and_get_outcomes()) == 1

    assert (Job.objects.get().job_state, type(sent.result)) == (state, ValueError)


@pytest.mark.parametrize("error", [OSError("no mail server"), IntegrityError("audit row")], ids=repr)
def test_on_commit_error_in_an_atomic_task_fires_the_link_and_not_the_errback(tasks, caplog, error):
    def send_mail_on_commit(**_):
        transaction.on_commit(mock.Mock(side_effect=error))

    post_save.connect(send_mail_on_commit, sender=Group)
    try:
        sent = tasks.books.apply_async(["paid"], link=tasks.note.si("shipped"), link_error=tasks.errback.s())
        assert run_and_get_outcomes() == ["succeeded", "succeeded"]
    finally:
        post_save.disconnect(send_mail_on_commit, sender=Group)

    assert (sent.state, read_journal(tasks.JOURNAL), Group.objects.count()) == ("SUCCESS", ["shipped"], 1)
    assert "note=error_after_commit" in caplog.text


@contextmanager
def hook_that_fails_at_its_exit(context):
    try:
        yield
    finally:
        raise OSError("the trace was not sent")


@pytest.mark.parametrize("acks_late", [False, True])
def test_task_that_returned_succeeds_although_a_hook_fails_at_its_exit(tasks, settings, caplog, acks_late):
    settings.BACKWAVE = settings.BACKWAVE | {"AROUND": [f"{__name__}.hook_that_fails_at_its_exit"]}
    with mock.patch.multiple(tasks.app.tasks["note"], acks_late=acks_late, ignore_result=True):
        tasks.note.apply_async(["ran"], link_error=tasks.errback.s())
        assert run_and_get_outcomes() == ["succeeded"]

    assert read_journal(tasks.JOURNAL) == ["ran"]
    assert "action=hook_failed" in caplog.text


def test_task_that_retries_is_not_lost_because_a_hook_fails_at_its_exit(tasks, settings):
    settings.BACKWAVE = settings.BACKWAVE | {"AROUND": [f"{__name__}.hook_that_fails_at_its_exit"]}
    sent = tasks.flaky.delay(2)

    assert run_and_get_outcomes() == ["failed", "failed", "succeeded"]
    assert sent.result[0] == 2


@contextmanager
def hook_that_fails_in_the_first_attempt(context):
    yield
    if context.attempt == 1:
        raise OSError("the trace was not sent")


def hook_with_a_transaction(context):
    return transaction.atomic()


@pytest.mark.only_on("sqlite")  # elsewhere the start mark needs a second connection, which sees no TestCase
@pytest.mark.parametrize(
    ("hooks", "outcomes"),
    [
        (["hook_with_a_transaction", "hook_that_fails_in_the_first_attempt"], ["failed", "succeeded"]),
        (["hook_that_fails_in_the_first_attempt", "hook_with_a_transaction"], ["succeeded"]),
    ],
    ids=["rolled back", "committed"],
)
def test_task_in_a_hooks_transaction_runs_again_only_if_that_was_rolled_back(
    tasks, settings, hooks, outcomes
):
    settings.BACKWAVE = settings.BACKWAVE | {"AROUND": [f"{__name__}.{name}" for name in hooks]}

    def create_group(*_):
        Group.objects.create(name=str(Group.objects.count()))

    with (
        mock.patch.multiple(tasks.app.tasks["note"], acks_late=True),
        mock.patch.object(tasks, "append_line", create_group),
    ):
        tasks.note.delay("ran")
        assert run_and_get_outcomes() == outcomes

    assert Group.objects.count() == 1


def test_result_that_the_charset_lacks_reaches_the_link(tasks):
    def refuse_emoji(execute, sql, params, many, context):
        if "🎉" in repr(params):
            raise DataError("character has no equivalent in encoding LATIN1")
        return execute(sql, params, many, context)

    tasks.add.apply_async(["a", "🎉"], link=tasks.note.s(), link_error=tasks.errback.s())

    with (
        mock.patch("django_backwave.store.database.refused_text.may_lack_characters"),
        connection.execute_wrapper(refuse_emoji),
    ):
        assert run_and_get_outcomes() == ["succeeded", "succeeded"]

    assert read_journal(tasks.JOURNAL) == ["a🎉"]
