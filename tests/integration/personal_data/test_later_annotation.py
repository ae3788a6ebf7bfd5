"""A string that was enqueued before its parameter became a ``Secret`` is stored plainly, but never shown."""

import json
from importlib import import_module

import pytest
from django.urls import reverse

from django_backwave.monitoring.reads.text_excerpts import PAYLOAD_CHARS
from tests.support.commands import call_backwave_command
from tests.support.factories import ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]

SOURCE = """
    from django_backwave import Secret, job

    @job
    def log_in(token: Secret, user: str, backups: dict[str, list[Secret]]): ...
"""


@pytest.fixture
def store_plainly(write_module):
    """A function that stores a job whose secrets begin with "hunter", and returns its id."""
    name = import_module(write_module(SOURCE)).log_in.job_name

    def store(user="ada"):
        payload = {"args": ["hunter1", user], "kwargs": {"backups": {"$old": ["hunter2"]}}}
        return ready_job(name=name, payload=json.dumps(payload)).pk

    return store


@pytest.mark.parametrize("form", [[], ["--json"]], ids=["text", "json"])
def test_show_masks_only_the_secrets(store_plainly, form):
    _, text = call_backwave_command("jobs", "show", str(store_plainly()), "--payload", *form)

    assert "hunter" not in text
    assert "log_in(Secret(" in text
    assert "ada" in text


@pytest.mark.parametrize("user", ["ada", "a" * PAYLOAD_CHARS], ids=["short", "truncated in the list"])
def test_admin_masks_the_secrets_in_the_list_and_on_the_jobs_page(store_plainly, admin_client, user):
    job_id = store_plainly(user)

    job_list = admin_client.get(reverse("admin:django_backwave_job_changelist"), follow=True).text
    page = admin_client.get(reverse("admin:django_backwave_job_change", args=[job_id]), follow=True).text

    assert "log_in" in job_list
    assert "hunter" not in job_list
    assert "Secret(" in page
    assert "hunter" not in page
