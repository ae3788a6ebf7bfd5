"""The function and the admin refuse a pause that would seem to stop jobs, and stop none."""

import pytest
from django.utils import timezone

from django_backwave import JobState, operations
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Action, Pause, Worker
from django_backwave.operations import PauseResult, ResumeResult
from tests.admin.conftest import admin_url, page_messages, staff_client
from tests.api.handlers import echo
from tests.support.factories import ready_job

pytestmark = pytest.mark.django_db

refused_targets = pytest.mark.parametrize(
    ("kind", "typed", "advice"),
    [
        ("queue", "*", "Pause each queue by itself."),
        ("queue", " '*' ", "Pause each queue by itself."),
        ("name", "*", "Pause each job name by itself."),
        ("name", echo.job_name[:-1], f"Did you mean {echo.job_name!r}?"),
        ("name", "0", "Pause a new job name after its code is deployed."),
    ],
)


def register_worker(**values):
    now = timezone.now()
    Worker.objects.create(name="a", pid=1, started_at=now, seen_at=now, concurrency=1, **values)


@refused_targets
def test_pause_refuses_a_target_that_cannot_exist(kind, typed, advice):
    register_worker(names=[], queues=["*"])

    with pytest.raises(InvalidJob) as refusal:
        operations.pause(**{kind: typed})

    assert advice in str(refusal.value)
    assert not Pause.objects.exists()
    assert not Action.objects.exists()


@refused_targets
def test_the_admin_refuses_a_target_that_cannot_exist(kind, typed, advice):
    client = staff_client("root", superuser=True)

    page = client.post(admin_url("pause", "pause"), {"kind": kind, "typed": typed}, follow=True)

    assert advice in page_messages(page)[0]
    assert not Pause.objects.exists()


@pytest.mark.parametrize("name", [echo.job_name, "only.in.a.worker", "only.in.a.job"])
def test_a_name_that_code_a_worker_or_a_job_has_is_paused_without_a_warning(name, caplog):
    register_worker(names=["only.in.a.worker"])
    ready_job(name="only.in.a.job", state=JobState.SUCCEEDED)

    assert operations.pause(name=name) is PauseResult.PAUSED
    assert caplog.messages == []


@pytest.mark.parametrize(("kind", "target"), [("queue", "*"), ("name", "*"), ("name", "gone.for.good")])
def test_resume_ends_a_stored_pause_of_any_name(kind, target):
    Pause.objects.create(kind=kind, target=target, at=timezone.now())

    assert operations.resume(**{kind: target}) is ResumeResult.RESUMED
