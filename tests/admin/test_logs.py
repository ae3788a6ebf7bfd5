"""A job's page shows its attempts' logs."""

import re

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_backwave.base.ids import new_id
from django_backwave.models import Job, Log
from tests.admin.conftest import admin_url, job_with_secrets

LINE = "2026-03-01T23:30:00.250Z WARNING shop: <script>s3cret-log</script>\n"


@pytest.fixture(autouse=True)
def configure_logs(settings):
    def choose(value):
        settings.BACKWAVE = {**getattr(settings, "BACKWAVE", {}), "LOGS": value}

    choose("failed")
    return choose


def add_log_to_job(job, attempt, text=LINE):
    Log.objects.create(id=new_id(), job=job, attempt=attempt, start_number=attempt, text=text)
    return job


@pytest.mark.parametrize(("page", "use_tz"), [("change", False), ("latest", True)])
def test_log_is_escaped_shows_local_times_and_needs_view_payload(
    superuser, viewer, staff_without_permissions, settings, page, use_tz
):
    settings.TIME_ZONE, settings.USE_TZ = "Asia/Tokyo", use_tz
    address = admin_url("job", page, add_log_to_job(job_with_secrets("running"), 1).pk)
    html = superuser.get(address).text
    assert "shop: &lt;script&gt;s3cret-log&lt;/script&gt;" in html
    assert '>08:30:00.250</time> <span class="bw-level bw-warn">WARNING</span>' in html
    with CaptureQueriesContext(connection) as queries:
        assert "Log: <span" in viewer.get(address).text
    assert not [each for each in queries if Log._meta.db_table in each["sql"]]
    assert staff_without_permissions.get(address).status_code == 403


def test_the_latest_attempt_stands_above_the_facts_and_the_earlier_ones_below(superuser):
    job = add_log_to_job(
        add_log_to_job(job_with_secrets("running again"), 1, "first words\n"), 2, "second words\n"
    )
    html = superuser.get(admin_url("job", "change", job.pk)).text
    assert re.findall('second words|id="bw-facts"|first words', html) == [
        "second words",
        'id="bw-facts"',
        "first words",
    ]
    latest = superuser.get(admin_url("job", "latest", job.pk)).text
    assert ("second words" in latest, "first words" in latest) == (True, False)
    assert superuser.get(admin_url("job", "latest", new_id())).status_code == 404


@pytest.mark.parametrize(
    ("kept", "kind", "words"),
    [
        ("off", "dead", "Logs are not stored. Set BACKWAVE"),
        ("failed", "succeeded", "The log of a success is not kept"),
        ("failed", "running", "No log lines yet."),
        ("all", "dead", "below the level of your loggers"),
    ],
)
def test_the_page_says_why_a_log_is_missing(superuser, configure_logs, kept, kind, words):
    configure_logs(kept)
    assert words in superuser.get(admin_url("job", "change", job_with_secrets(kind).pk)).text


def test_job_page_auto_refreshes_only_while_the_job_can_still_log(superuser, configure_logs):
    def follows(job):
        return "data-every" in superuser.get(admin_url("job", "change", job.pk)).text

    running, dead = job_with_secrets("running"), job_with_secrets("dead")
    Job.objects.filter(pk=dead.pk).update(finished_at=dead.finished_at.replace(year=2020, day=1))
    assert (follows(running), follows(dead)) == (True, False)
    configure_logs("off")
    assert not follows(running)
