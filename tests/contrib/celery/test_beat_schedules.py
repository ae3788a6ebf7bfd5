"""With CELERY_BEAT, a schedule reports how its task is doing, and not only that the task was sent."""

import re
from importlib import import_module

import pytest
from celery import Task
from celery.app.task import Context

from django_backwave import schedules
from django_backwave.client import registry
from django_backwave.contrib.celery.messages import Message
from django_backwave.core.celery import BEAT_JOB, SENDER_HEADER
from django_backwave.features.schedules import declared as declarations
from django_backwave.models import Attempt, Job
from django_backwave.testing import run_jobs
from tests.admin.conftest import admin_url, staff_client
from tests.features.schedules.support import HOUR, declare_task_schedule, run_schedulers_for, start_scheduler

pytestmark = pytest.mark.django_db


@pytest.fixture
def run_beat_entry(tasks, settings, monkeypatch, clock):
    """Return a function that runs one occurrence of an entry of ``beat_schedule``."""
    settings.BACKWAVE |= {"CELERY_BEAT": True}
    beat = import_module("django_backwave.contrib.celery.beat")
    declarations._declared.clear()
    registry.register_builtin(beat.send)

    def run(task, *args, **options):
        entry = {"task": task, "schedule": HOUR, "args": args, "options": options}
        monkeypatch.setitem(tasks.app.conf.changes, "beat_schedule", {"report": entry})
        declare_task_schedule(beat.send, "@hourly", args=["report"], name="report")
        run_schedulers_for(clock, HOUR, start_scheduler())
        run_jobs(raise_errors=False)

    return run


@pytest.fixture
def operator_client():
    return staff_client("root", superuser=True)


def badge_labels(client, page="changelist", *args):
    return re.findall('"bw-badge.*?>(.*?)<', client.get(admin_url("schedule", page, *args)).text)


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (("add", 1, 2), ["on time", "succeeded"]),
        (("fail",), ["last job is a dead letter", "dead-lettered"]),
        (("unreachable", True), ["last job is retrying", "retrying"]),
    ],
)
def test_the_schedule_shows_the_state_of_its_task(run_beat_entry, operator_client, call, expected):
    run_beat_entry(*call)

    assert badge_labels(operator_client) == expected
    assert (
        admin_url("job", "change", Job.objects.get(name=call[0]).pk)
        in operator_client.get(admin_url("schedule", "changelist")).text
    )
    assert badge_labels(operator_client, "change", "code:report") == [*expected, expected[1]]


def test_schedule_reports_a_dead_lettered_task_after_its_beat_job_is_pruned(run_beat_entry, operator_client):
    run_beat_entry("fail")
    Job.objects.filter(name=BEAT_JOB).delete()

    assert badge_labels(operator_client) == ["last job is a dead letter", "dead-lettered"]
    assert "schedule-given-up" in [each.code for each in schedules.why("report").reasons]


def test_schedule_shows_the_state_of_a_retry_that_became_a_new_job(run_beat_entry, operator_client):
    run_beat_entry("moves", {"queue": "mail", "countdown": 600})

    assert Job.objects.filter(name="moves").count() == 2
    assert badge_labels(operator_client)[1] == "scheduled"


def test_schedule_shows_task_sent_if_the_tasks_job_is_gone(run_beat_entry, operator_client):
    run_beat_entry("fail")
    Job.objects.filter(name="fail").delete()

    assert badge_labels(operator_client) == ["on time", "task sent"]


def test_entry_headers_are_sent_and_is_same_work_as_ignores_the_sender_header(run_beat_entry):
    headers = {"colour": "red"}
    run_beat_entry("add", 1, 2, headers=headers)

    message = Message.from_job(Job.objects.get(name="add"))
    assert message.headers["colour"] == "red"
    assert message.headers["celery_beat_task"] is True  # Celery's own header
    assert SENDER_HEADER not in headers
    assert message.is_same_work_as(message._replace(headers=message.headers | {SENDER_HEADER: "another"}))


def test_a_failed_send_fails_the_schedules_job_with_its_own_error(run_beat_entry, caplog):
    run_beat_entry("add", "too few arguments")

    [attempt] = Attempt.objects.all()
    assert (attempt.outcome, attempt.error_class) == ("failed", "celery.beat.SchedulingError")
    assert "_SendFailed" not in attempt.traceback
    assert "Message Error" not in caplog.text


def test_a_task_class_can_replace_the_headers(run_beat_entry, tasks, monkeypatch, operator_client):
    def apply_async(self, *args, **options):
        return Task.apply_async(self, *args, **options | {"headers": {"tenant": "acme"}})

    monkeypatch.setattr(type(tasks.app.tasks["add"]), "apply_async", apply_async)

    run_beat_entry("add", 1, 2)

    assert badge_labels(operator_client) == ["on time", "succeeded"]


def test_a_child_with_the_headers_of_the_task_does_not_hide_its_failure(
    run_beat_entry, tasks, operator_client
):
    run_beat_entry("fail")
    request = Message.from_job(Job.objects.get(name="fail")).request()

    tasks.add.apply_async((1, 2), headers=Context(request.request_dict).headers)
    run_jobs()

    assert SENDER_HEADER in Message.from_job(Job.objects.get(name="add")).headers
    assert badge_labels(operator_client) == ["last job is a dead letter", "dead-lettered"]
