"""Keys, sequences and the tenants of lanes are made from arguments, so only `view_payload` shows them."""

import html
import re
from datetime import timedelta

import pytest
from django.db.models import F
from django.test import RequestFactory

from django_backwave import GiveUp, Limit, job, operations, schedules
from django_backwave.models import Job, Schedule
from django_backwave.testing import run_jobs
from django_backwave.views import monitoring
from tests.admin.conftest import VIEW_PERMISSIONS, admin_url, staff_client
from tests.support.commands import call_backwave_command

pytestmark = pytest.mark.django_db

ADDRESS = "zq-ana"
OPERATOR = (*VIEW_PERMISSIONS, "view_pause", "view_schedule", "cancel_job", "requeue_job", "operate_job")


@job(key="welcome:{address}:{number}", sequence="mails:{address}")
def send_in_order(address, number):
    raise GiveUp


@job(limit=Limit(name="mailbox", at_once=1, each="{address}"))
def send_within_limit(address): ...


@pytest.fixture
def jobs():
    """A dead letter that holds up its sequence, and jobs that have long waited in a stopped lane."""
    dead, _ = send_in_order.enqueue(ADDRESS, 1), send_in_order.enqueue(ADDRESS, 2)
    run_jobs()
    limited, _ = send_within_limit.enqueue(ADDRESS), send_within_limit.enqueue(ADDRESS)
    operations.set_limit("mailbox", each=ADDRESS, at_once=0)
    Job.objects.update(
        due_at=F("due_at") - timedelta(hours=6), enqueued_at=F("enqueued_at") - timedelta(hours=6)
    )
    return dead, limited


def crawl(client):
    """Return each page that links lead to from the admin's start, by its address."""
    pages, left = {}, ["/admin/django_backwave/", admin_url("job", "changelist")]
    while left:
        if (url := left.pop()) in pages:
            continue
        response = client.get(url, follow=True)
        assert response.status_code == 200, url
        pages[url] = response.content.decode()
        links = map(html.unescape, re.findall(r'href="(/admin/django_backwave/[^"#]*)', pages[url]))
        left += (each for each in links if "_changelist_filters" not in each)
    return pages


def test_no_page_shows_them_without_the_permission(jobs):
    dead, limited = jobs

    pages = crawl(staff_client("operator", *OPERATOR))

    assert [url for url, text in pages.items() if ADDRESS in text] == []
    assert "These sequences will continue" in pages[admin_url("job", "discard", dead.id)]
    assert "set the limit mailbox/… to" in pages[admin_url("job", "change", limited.id)]
    assert "set the limit mailbox/… to" in pages["/admin/django_backwave/"]
    assert "mailbox/…" in pages[admin_url("action", "changelist")]


def test_pages_show_them_with_the_permission(jobs):
    dead, limited = jobs

    pages = crawl(staff_client("operator", *OPERATOR, "view_payload"))

    assert f"welcome:{ADDRESS}:1" in pages[admin_url("job", "change", dead.id)]
    assert f"mails:{ADDRESS}" in pages[admin_url("job", "discard", dead.id)]
    assert f"set the limit mailbox/{ADDRESS} to" in pages[admin_url("job", "change", limited.id)]
    assert f"set the limit mailbox/{ADDRESS} to" in pages["/admin/django_backwave/"]


@pytest.mark.parametrize(
    ("permissions", "lane"), [((), "mailbox/…"), (("view_payload",), f"mailbox/{ADDRESS}")]
)
def test_page_of_a_blocked_schedule_names_the_tenant_only_with_the_permission(jobs, permissions, lane):
    schedules.put("daily", send_within_limit, "0 3 * * *", args=[ADDRESS])
    schedules.run_now("daily")
    client = staff_client("operator", *OPERATOR, *permissions)

    page = client.get(admin_url("schedule", "change", Schedule.objects.get().pk)).text

    assert f"set the limit {lane} to" in page
    assert (ADDRESS in page) == bool(permissions)


def test_pages_of_keys_and_limits_need_only_their_own_permissions(jobs):
    pages = crawl(staff_client("operator", *OPERATOR, "view_key", "view_limit"))

    assert f"welcome:{ADDRESS}:1" in pages[admin_url("key", "changelist")]
    assert ADDRESS in pages[admin_url("limit", "change", "mailbox")]


@pytest.mark.parametrize("query", [{"key": f"welcome:{ADDRESS}:1"}, {"sequence": f"mails:{ADDRESS}"}])
@pytest.mark.parametrize("page", ["changelist", "matching_cancel"])
def test_filter_by_key_or_sequence_is_refused(jobs, query, page):
    assert staff_client("operator", *OPERATOR).get(admin_url("job", page), query).status_code == 400


def test_filter_by_lane_takes_a_limit_but_no_tenant(jobs):
    client, lane = staff_client("operator", *OPERATOR), {"lane": f"mailbox/{ADDRESS}"}

    of_limit = client.get(admin_url("job", "changelist"), {"lane": "mailbox"})
    of_tenant = client.get(admin_url("job", "changelist"), lane)

    assert len(of_limit.context["cl"].result_list) == 2
    assert len(of_tenant.context["cl"].result_list) == 0
    assert "A tenant needs the permission" in of_tenant.content.decode()
    assert client.get(admin_url("job", "matching_cancel"), lane).status_code == 400


@pytest.mark.parametrize(
    ("permissions", "lane"), [((), "mailbox/…"), (("view_payload",), f"mailbox/{ADDRESS}")]
)
def test_health_check_names_the_tenant_only_to_staff_with_the_permission(
    jobs, django_user_model, permissions, lane
):
    staff_client("operator", "view_job", *permissions)
    request = RequestFactory().get("/health", {"max_paused": "60"})
    request.user = django_user_model.objects.get(username="operator")

    assert f"the limit {lane} to" in monitoring.health(request).content.decode()


@pytest.mark.parametrize("options", [[], ["--json"]])
def test_backwave_jobs_shows_none_of_them(jobs, options):
    commands = [["list"], *(["show", str(job.pk)] for job in Job.objects.all())]

    text = "".join(call_backwave_command("jobs", *each, *options)[1] for each in commands)

    assert "set the limit mailbox/" in text
    assert ADDRESS not in text
