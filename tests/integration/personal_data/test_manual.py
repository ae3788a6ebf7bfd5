"""The examples on the pages about personal data, erasure and secrets work as they are written."""

import shlex
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from importlib import import_module
from unittest.mock import Mock

import pytest
from django.contrib.auth.tokens import default_token_generator

from django_backwave import JobState, operations
from django_backwave.amqp import publish, publish_many
from django_backwave.models import Job, Key
from django_backwave.store.maintenance import retention
from django_backwave.testing import run_jobs
from tests.docs.code_blocks import DOCS, code_blocks
from tests.integration.personal_data.support import MARKER, columns_with_marker

pytestmark = pytest.mark.django_db

PAGES = [DOCS / "personal-data.md", DOCS / "erasure.md", DOCS / "secrets.md"]
FAR_FUTURE = datetime(2100, 1, 1, tzinfo=UTC)


def example_with(text):
    [code] = [block.code for page in PAGES for block in code_blocks(page) if text in block.code]
    return code


def test_forget_deletes_only_that_users_jobs(jobs, write_module, admin_user):
    jobs.record_arguments.enqueue(admin_user)
    jobs.record_arguments.enqueue(admin_user.email)
    jobs.record_arguments.using(tags=[("user", str(admin_user.pk))]).enqueue()
    other = jobs.record_arguments.enqueue("ben@example.com")

    forget = import_module(write_module(example_with("def forget"))).forget

    assert forget(admin_user, actor="ana") == ({}, set())
    assert str(Job.objects.get().pk) == other.id


@pytest.fixture
def erasure(jobs, write_module):
    """A module with the page's examples for an erasure."""
    names = ("def forget", "def erase", "def children_at_risk")
    return import_module(write_module("\n".join(map(example_with, names))))


@pytest.fixture
def ana(django_user_model):
    return django_user_model.objects.create(username="ana", email=f"{MARKER}@example.com")


def test_forget_clears_keys_and_notes_after_the_prune(jobs, erasure, ana, clock):
    jobs.record_arguments.using(key=f"welcome:{ana.email}").enqueue()
    jobs.record_arguments.using(key=f"welcome:jo{ana.email}").enqueue()
    jobs.record_arguments.using(key=f"welcome:{ana.email}.au").enqueue()
    dead = jobs.fail.enqueue("x")
    run_jobs()
    operations.discard([dead.id], note=f"Phoned {ana.email}.", actor="ben")
    clock.advance(timedelta(days=3))
    retention.prune(keep_done=1, keep_dead=1, using="default")
    assert not Job.objects.exists()
    jobs.record_arguments.using(key=f"reminder:{ana.email}").enqueue()

    left, to_review = erasure.forget(ana, actor="ben")

    assert columns_with_marker() == {"auth_user.email", "key.key"}
    kept = {f"welcome:jo{ana.email}", f"welcome:{ana.email}.au"}
    assert set(Key.objects.exclude(key="").values_list("key", flat=True)) == kept
    assert left == {}
    assert to_review == set(Key.objects.filter(key__in=kept).values_list("job_id", flat=True))


def enqueue_before_deletions(monkeypatch, enqueue, times):
    """Enqueue a follow-up between `find()` and each of the next calls of `delete()`."""
    delete, pending = operations.delete, [enqueue] * times

    def enqueue_and_delete(*args, **kwargs):
        if pending:
            pending.pop()()
        return delete(*args, **kwargs)

    monkeypatch.setattr(operations, "delete", enqueue_and_delete)


def test_erasure_job_deletes_follow_ups_that_appear_meanwhile(jobs, erasure, ana, monkeypatch):
    later = jobs.record_arguments.using(run_after=timedelta(hours=1))
    later.enqueue(ana.email)
    enqueue_before_deletions(monkeypatch, lambda: later.enqueue(ana.email), times=2)
    erasure.erase.enqueue(ana)

    assert run_jobs()[0].outcome == "succeeded"
    assert columns_with_marker() == set()


def test_erasure_job_snoozes_while_follow_ups_keep_appearing(jobs, erasure, ana, monkeypatch):
    later = jobs.record_arguments.using(run_after=timedelta(hours=1))
    enqueue_before_deletions(monkeypatch, lambda: later.enqueue(ana.email), times=100)
    erasure.erase.enqueue(ana)

    assert [run.outcome for run in run_jobs()] == ["snoozed"]
    assert "auth_user.email" in columns_with_marker()


def test_erasure_job_logs_a_job_whose_key_may_be_another_persons(jobs, erasure, ana, caplog):
    doubtful = jobs.record_arguments.using(key=f"welcome-{ana.email}").enqueue()
    run_jobs()
    erasure.erase.enqueue(ana)

    assert run_jobs()[0].outcome == "succeeded"
    assert f"Review these jobs for user {ana.pk}: {doubtful.id}" in caplog.messages
    assert columns_with_marker() == {"job.key", "key.key"}

    operations.delete([doubtful.id])
    assert columns_with_marker() == set()


def test_erasure_job_names_a_dead_letter_with_other_peoples_messages(jobs, erasure, ana):
    publish_many([("users", "reminded", {"email": each}) for each in (ana.email, "ben@example.com")])
    Job.objects.update(state=JobState.DEAD_LETTERED, finished_at=FAR_FUTURE)
    batch = Job.objects.get()
    result = erasure.erase.enqueue(ana)

    run_jobs(raise_errors=False)

    result.refresh()
    assert str(batch.pk) in result.errors[-1].traceback
    assert "requeue it, or discard it" in result.errors[-1].traceback
    operations.requeue([batch.pk])
    run_jobs()
    result.requeue()
    assert run_jobs()[0].outcome == "succeeded"
    assert columns_with_marker() == set()


def test_erasure_job_waits_for_a_running_job_and_leaves_nothing(jobs, erasure, ana, clock):
    running = jobs.record_arguments.enqueue(ana.email)
    Job.objects.update(state=JobState.RUNNING, worker="w", attempt=1, lease_expires_at=FAR_FUTURE)
    publish("users", "user.changed", {"email": ana.email})
    Job.objects.filter(queue="messages").update(due_at=FAR_FUTURE)
    result = erasure.erase.enqueue(ana)
    assert erasure.erase.enqueue(ana).id == result.id

    run_jobs()
    assert Job.objects.get(pk=running.id).cancel_requested_at is not None
    assert Job.objects.values_list("state", "cancel_requested_at").get(pk=result.id) == (JobState.READY, None)
    assert "auth_user.email" in columns_with_marker()

    stopped = {"state": JobState.CANCELLED, "worker": "", "lease_expires_at": None, "finished_at": FAR_FUTURE}
    Job.objects.filter(pk=running.id).update(**stopped)
    clock.advance(timedelta(seconds=31))
    runs = run_jobs()

    assert runs[0].result.state is JobState.SUCCEEDED
    assert [message.body for run in runs for message in run.messages] == [{"user": ana.pk}]
    assert columns_with_marker() == set()


def test_erasure_deletes_the_users_job_and_the_report_about_everybody_still_runs(jobs, erasure, ana):
    later = jobs.record_arguments.using(run_after=timedelta(hours=1))
    parents = [later.enqueue(ana.email), later.enqueue("ben@example.com")]
    jobs.record_arguments.using(after=parents[0]).enqueue(ana)
    report = jobs.record_arguments.using(after=parents).enqueue("all patients")

    erasure.erase.enqueue(ana)
    run_jobs()

    assert columns_with_marker() == set()
    assert Job.objects.get(pk=report.id).state == JobState.WAITING

    operations.run_now([parents[1].id])
    run_jobs()

    assert Job.objects.get(pk=report.id).state == JobState.SUCCEEDED


def test_child_that_needs_only_the_users_job_is_listed_first_and_stops_the_erasure_job(jobs, erasure, ana):
    later = jobs.record_arguments.using(run_after=timedelta(hours=1))
    parents = [later.enqueue(ana.email), later.enqueue("ben@example.com")]
    jobs.record_arguments.using(after=parents[0]).enqueue(ana)
    shipment = jobs.record_arguments.using(after=parents[0]).enqueue("parcel 7")

    assert [each.id for each in erasure.children_at_risk(ana)] == [shipment.id]

    result = erasure.erase.enqueue(ana)
    run_jobs()
    row = Job.objects.get(pk=result.id)
    assert row.state == JobState.DEAD_LETTERED
    assert parents[0].id in row.cause
    assert Job.objects.get(pk=shipment.id).state == JobState.CANCELLED
    assert "auth_user.email" in columns_with_marker()


def test_reset_link_made_in_the_handler_is_valid(write_module, admin_user, monkeypatch):
    monkeypatch.setattr(type(admin_user), "email_user", send := Mock())
    import_module(write_module(example_with("def send_reset_link"))).send_reset_link.enqueue(admin_user.pk)
    run_jobs()

    assert default_token_generator.check_token(admin_user, send.call_args.args[1].split("/")[-2])


@pytest.mark.slow
def test_key_from_the_command_encrypts_the_token(write_module, settings, monkeypatch):
    _prompt, _python, *arguments = shlex.split(example_with("generate_key"))
    monkeypatch.setenv("JOB_KEYS", subprocess.check_output([sys.executable, *arguments], text=True).strip())
    settings.BACKWAVE = import_module(write_module(example_with("JOB_KEYS"))).BACKWAVE
    module = import_module(write_module(example_with("def connect")))
    module.provider = Mock()
    run_jobs()

    module.provider.log_in.assert_called_once_with(7, "tok_4eC39HqL")
    assert "tok_4eC39HqL" not in str(Job.objects.get().payload)
