"""Tags, progress and headers in the admin: who sees what, and how jobs with a tag are found."""

from __future__ import annotations

import re

import pytest

from django_backwave.admin.common import filters
from django_backwave.client.notes import Progress
from django_backwave.models import Job
from tests.admin.conftest import admin_url, page_messages, staff_client
from tests.support.factories import NOW, claimed_job, make_report, ready_job, settle_reports

pytestmark = pytest.mark.django_db

SECRETS = ("s3cret-header", "s3cret-label", "s3cret-key=s3cret-value", "s3cret-message")


@pytest.fixture
def job():
    job = claimed_job(
        headers='{"h":"s3cret-header"}', tags=(("", "s3cret-label"), ("s3cret-key", "s3cret-value"))
    )
    store_progress(job.job_id, Progress(3, 12, "s3cret-message"))
    return Job.objects.get(pk=job.job_id)


def store_progress(job_id, progress):
    at = NOW.isoformat()
    Job.objects.filter(pk=job_id).update(progress=progress._asdict() | {"at": at})


def get_job_page(client, job):
    return client.get(admin_url("job", "change", job.pk)).content.decode()


def listed_ids(client, **query):
    response = client.get(admin_url("job", "changelist"), query)
    assert response.status_code == 200, response
    return [row.pk for row in response.context["cl"].result_list]


def test_job_page_shows_tags_headers_and_progress_with_view_payload(superuser, job):
    text = get_job_page(superuser, job)

    assert [secret for secret in SECRETS if secret not in text] == []
    assert (
        '<progress class="bw-progress" max="100" value="25" aria-label="progress">25 %</progress> 3 of 12'
        in text
    )


def test_job_page_shows_only_the_progress_bar_without_view_payload(viewer, job):
    text = get_job_page(viewer, job)

    assert [secret for secret in SECRETS if secret.partition("=")[0] in text] == []
    assert 'value="25"' in text
    assert "hidden: needs the permission django_backwave.view_payload" in text


def test_job_list_shows_the_progress_bar_of_a_running_job(viewer, job):
    response = viewer.get(admin_url("job", "changelist")).content.decode()
    assert 'max="100" value="25" aria-label="progress"' in response
    assert "s3cret" not in response

    settle_reports(make_report(claimed_job(), progress=Progress(1, 2, "").encoded(NOW)))
    Job.objects.filter(pk=job.pk).update(progress=None)
    assert "<progress" not in viewer.get(admin_url("job", "changelist")).content.decode()


@pytest.mark.parametrize(
    ("progress", "shown"),
    [
        (Progress(1500, None, ""), "1,500 done"),
        (Progress(0, 0, ""), 'value="100"'),
        (Progress(12, 10, ""), 'value="100"'),
        (Progress(0.5, 2, ""), "0.5 of 2"),
    ],
)
def test_job_page_formats_progress_values(viewer, job, progress, shown):
    store_progress(job.pk, progress)
    assert shown in get_job_page(viewer, job)


def test_malformed_progress_and_headers_do_not_break_job_pages(superuser, job):
    Job.objects.filter(pk=job.pk).update(progress=["?"], headers=["?"])
    assert "<progress" not in get_job_page(superuser, job)
    assert listed_ids(superuser) == [job.pk]


@pytest.fixture
def tagged_job_ids():
    tags = [(("", "vip"),), (("customer", "7"),), (("customer", "7"), ("", "vip")), ()]
    return [ready_job(tags=each, queue=f"queue-{n}").pk for n, each in enumerate(tags)]


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("vip", [2, 0]),
        ("customer=7", [2, 1]),
        (" vip ", [2, 0]),
        ("customer", []),
        ("VIP", []),
        ("7", []),
        ("=vip", [2, 0]),
    ],
)
def test_jobs_are_found_by_a_tag(superuser, tagged_job_ids, text, found):
    assert listed_ids(superuser, tag=text) == [tagged_job_ids[n] for n in found]


def test_tag_filter_combines_with_other_filters(superuser, tagged_job_ids):
    assert listed_ids(superuser, tag="vip", queue="queue-2") == [tagged_job_ids[2]]
    assert listed_ids(superuser, tag="vip", state="ready") == [tagged_job_ids[2], tagged_job_ids[0]]
    assert listed_ids(superuser, tag="vip", state="running") == []
    assert listed_ids(superuser, tag="vip", name="receipt") == [tagged_job_ids[2], tagged_job_ids[0]]
    assert listed_ids(superuser, tag="vip", name="label") == []


def test_tag_filter_is_capped_to_the_newest_jobs_and_says_so(superuser, tagged_job_ids, monkeypatch):
    """Whatever the number of jobs with it, so many are read."""
    monkeypatch.setattr(filters, "MAX_TAG_FILTER_RESULTS", 1)

    response = superuser.get(admin_url("job", "changelist"), {"tag": "vip"})
    assert [row.pk for row in response.context["cl"].result_list] == [tagged_job_ids[2]]
    assert page_messages(response) == ["Only the newest 1 jobs with this tag are shown."]


def has_tag_filter(client):
    """Look for the word, and not for its letters: the page has random tokens."""
    sidebar = client.get(admin_url("job", "changelist")).text.partition("changelist-filter")[2]
    return re.search(r"\btags?\b", re.sub(r'(value|nonce)="[\w-]{20,}"', "", sidebar)) is not None


def test_tag_filter_needs_view_payload(viewer, tagged_job_ids):
    """Else it could be guessed letter by letter."""
    assert not has_tag_filter(viewer)
    assert viewer.get(admin_url("job", "changelist"), {"tag": "vip"}).status_code in (302, 400)
    seer = staff_client("seer", "view_job", "view_payload")
    assert has_tag_filter(seer)
    assert listed_ids(seer, tag="vip") == [tagged_job_ids[2], tagged_job_ids[0]]
