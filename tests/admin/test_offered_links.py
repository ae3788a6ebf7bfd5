"""A page offers only the links and buttons that its user may follow."""

import html
import re
from urllib.parse import urlsplit

import pytest
from django.contrib import admin
from django.contrib.auth.models import Permission
from django.urls import resolve
from django.utils import timezone

from django_backwave import operations, schedules
from django_backwave.admin.jobs.views import JobAdmin
from django_backwave.models import Job, Outgoing
from tests.admin.conftest import admin_url, job_with_secrets, staff_client
from tests.admin.form_handlers import keyed
from tests.features.schedules.handlers import tick
from tests.monitoring.why.support import register_live_worker
from tests.store.limits.handlers import export
from tests.store.limits.support import enqueue_for_tenants, start_jobs

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.usefixtures("clock"),
]

VIEWS = [
    f"view_{model}"
    for model in ["job", "lease", "worker", "action", "key", "limit", "pause", "schedule", "outgoing"]
]
OTHERS = [
    "view_payload",
    "cancel_job",
    "requeue_job",
    "operate_job",
    "enqueue_job",
    "store_schedule",
    "delete_outgoing",
]


@pytest.fixture
def rows_on_each_page():
    enqueue_for_tenants(export, "aab")
    start_jobs()
    register_live_worker(names=["export"], now=None)
    operations.set_limit("export", each="tenant:a", at_once=0)
    dead = job_with_secrets("dead")
    keyed.using(after=dead.pk).enqueue(1)
    operations.cancel([keyed.enqueue(2).id], actor="ana")
    schedules.put("report", tick, "@daily")
    schedules.run_now("report")
    operations.pause(name=tick.job_name)
    Outgoing.objects.create(sequence="orders", message={}, created_at=timezone.now())


def links_in(text):
    return map(html.unescape, re.findall(r'<a [^>]*href="(/admin/django_backwave/[^"#]*)', text))


def forms_in(text):
    """Yield the address and the hidden fields of each form that posts to another page."""
    for url, body in re.findall(
        r'(?s)<form [^>]*method="post" action="(/admin/django_b.*?)"(.*?)</form>', text
    ):
        fields = re.findall(r'<input type="hidden" name="(.*?)" value="(.*?)"', body)
        yield html.unescape(url), {name: html.unescape(value) for name, value in fields}


def refused_offers(client):
    """Follow the links from the admin's start, then press the buttons. Return what fails, with its page."""
    left, seen, forms, refused = [("/admin/", "")], set(), {}, []
    while left:
        url, source = left.pop()
        # Permissions depend on the path and on the names of the filters, so one link of each kind is enough.
        path, query = urlsplit(url)[2:4]
        kind = path, *sorted(set(re.findall(r"(\w+)=", query)) - {"_changelist_filters", "queue", "state"})
        if kind in seen:
            continue
        seen.add(kind)
        page = client.get(url, follow=True)
        if page.status_code != 200 or "Perhaps it was deleted" in page.text:
            refused.append((source, url))
        left += ((each, url) for each in links_in(page.text))
        forms |= {resolve(urlsplit(each[0]).path).url_name: (url, *each) for each in forms_in(page.text)}
    pressed = ((source, url, client.post(url, data)) for source, url, data in forms.values())
    return refused + [(source, url) for source, url, answer in pressed if answer.status_code == 403]


@pytest.mark.slow
@pytest.mark.usefixtures("rows_on_each_page")
@pytest.mark.parametrize(
    "permissions",
    [
        *(pytest.param([each], id=each) for each in VIEWS + OTHERS),
        *(pytest.param([each, *VIEWS], id=f"{each} and all views") for each in OTHERS),
        *(pytest.param([each, *OTHERS], id=f"{each} and all operations") for each in VIEWS),
    ],
)
def test_each_link_and_button_that_is_offered_is_permitted(permissions):
    assert refused_offers(staff_client("user", *permissions)) == []


def test_each_permission_of_a_page_is_tried():
    pages = [model._meta.model_name for model in admin.site._registry]
    permissions = Permission.objects.filter(content_type__app_label="django_backwave")

    assert {each.codename for each in permissions.filter(content_type__model__in=pages)} == {*VIEWS, *OTHERS}


@pytest.mark.usefixtures("rows_on_each_page")
@pytest.mark.parametrize("model", ["action", "key", "lease"])
@pytest.mark.parametrize("method", ["get_queryset", "has_view_permission"])
def test_lists_link_no_job_that_the_project_hides(superuser, monkeypatch, model, method):
    address, job_page = admin_url(model, "changelist"), r"/job/[0-9a-f-]{36}/change/"
    assert re.search(job_page, superuser.get(address).text)
    hiding = {
        "get_queryset": lambda self, request: Job.objects.none(),
        "has_view_permission": lambda self, request, obj=None: obj is None,
    }
    monkeypatch.setattr(JobAdmin, method, hiding[method])

    assert not re.search(job_page, superuser.get(address).text)


def test_the_audit_entry_of_a_schedules_run_now_leads_to_its_job(superuser):
    schedules.put("report", tick, "@daily")
    schedules.run_now("report")

    page = superuser.get(admin_url("action", "changelist"))

    assert admin_url("job", "change", Job.objects.get().pk) in links_in(page.text)


@pytest.mark.parametrize("typed", [slice(None), slice(-8, None)], ids=["full id", "short id"])
def test_a_search_for_a_job_finds_the_run_now_that_made_it(superuser, typed):
    for name in ("other", "report"):
        schedules.put(name, tick, "@daily")
        schedules.run_now(name)
    job_id = Job.objects.latest("pk").pk
    operations.cancel([job_id], actor="ana")

    page = superuser.get(admin_url("action", "changelist"), {"q": str(job_id)[typed]})

    listed = [(each.verb, each.schedule) for each in page.context["cl"].result_list]
    assert listed == [("cancel", None), ("run_now", "stored:report")]


def test_a_search_reads_only_recent_actions_for_a_run_now(superuser, monkeypatch):
    monkeypatch.setattr("django_backwave.admin.audit_log.MAX_SCANNED_ROWS", 1)
    schedules.put("report", tick, "@daily")
    schedules.run_now("report")
    job_id = Job.objects.get().pk
    operations.cancel([job_id], actor="ana")
    operations.pause(queue="mail")

    page = superuser.get(admin_url("action", "changelist"), {"q": str(job_id)})

    assert [each.verb for each in page.context["cl"].result_list] == ["cancel"]


def test_the_audit_entry_of_a_pruned_job_has_its_id_and_no_link(superuser):
    job_id = keyed.enqueue(1).id
    operations.cancel([job_id], actor="ana")
    Job.objects.all().delete()

    page = superuser.get(admin_url("action", "changelist"))

    assert job_id in page.text
    assert admin_url("job", "change", job_id) not in links_in(page.text)
