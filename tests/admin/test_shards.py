"""The admin's sites for shards and other databases."""

from __future__ import annotations

import re
import socket
import threading
import time
from contextlib import ExitStack, contextmanager, nullcontext
from html import unescape
from types import ModuleType

import pytest
from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.contrib.admin.sites import all_sites
from django.contrib.admin.utils import quote
from django.contrib.auth.models import Group, User
from django.db import connections
from django.http import StreamingHttpResponse
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import include, path, reverse

from django_backwave import conf, current_shard, on_shard, schedules
from django_backwave.admin import JobAdmin, shards
from django_backwave.admin.common import databases
from django_backwave.base.ids import new_id
from django_backwave.core.bridge import DELIVER
from django_backwave.core.outcome import ErrorInfo, Failed
from django_backwave.core.states import JobState
from django_backwave.models import Action, Job, Limit, Operation, Pause
from django_backwave.store.database import unresponsive
from tests.admin import form_handlers
from tests.admin.conftest import page_messages, staff_client
from tests.admin.forms import form_data, initial_form_data, preview_and_save, submit_enqueue_form
from tests.app.models import Entry
from tests.integration.shards.jobs import save_entry
from tests.support.factories import NOW, claimed_job, job_row, make_report, ready_job, settle_reports
from tests.support.processes import WAIT_TIMEOUT

pytestmark = pytest.mark.django_db(databases=["default", "other"])

MAIN, OTHER = "/admin/django_backwave/", "/admin-jobs/other/django_backwave/"


@pytest.fixture
def mount_sites(settings):
    """Return a function that changes BACKWAVE, and includes the sites."""

    def mount(site=admin.site, **values):
        settings.BACKWAVE = getattr(settings, "BACKWAVE", {}) | (values or {"SHARDS": ["other"]})
        urls = ModuleType("urls")
        urls.urlpatterns = [path("admin-jobs/", include(shards.urls(site))), path("admin/", site.urls)]
        settings.ROOT_URLCONF = urls

    before = set(all_sites)
    yield mount
    all_sites.intersection_update(before)  # or their pages would hide jobs in other tests


def make_admin_site(page=JobAdmin, kind=admin.AdminSite):
    site = kind("ops")
    site.register(Job, page)
    return site


def dead_letter(**changes):
    job = claimed_job(using="other", max_attempts=1, **changes)
    error = ErrorInfo(class_path="shop.OutOfStock", message="", traceback="")
    settle_reports(make_report(job, Failed(error)), using="other")
    return job_row(job, "other")


class CurrentShardRouter:
    def db_for_read(self, model, **hints):
        return current_shard() or "default"

    db_for_write = db_for_read


def test_a_schedules_form_takes_no_instance_of_another_shard(superuser, mount_sites, settings):
    mount_sites()
    settings.DATABASE_ROUTERS = ["tests.integration.shards.jobs.Router"]
    with on_shard("other"):
        schedules.put("touch", save_entry, "@daily", args=[Entry.objects.create(key="there")])
    address = f"{OTHER}schedule/{quote('stored:touch')}/edit/"

    page = superuser.post(
        address, initial_form_data(superuser, address) | {"args": '[{"$row": ["app.Entry", 1]}]'}
    )

    assert "would write it to 'other'" in unescape(page.text)


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_shard_schedule_operations_work_with_atomic_requests_on_default(superuser, mount_sites, monkeypatch):
    mount_sites()
    with on_shard("other"):
        schedules.put("touch", save_entry, "@daily", args=[7])
    monkeypatch.setitem(connections["default"].settings_dict, "ATOMIC_REQUESTS", True)
    address = f"{OTHER}schedule/{quote('stored:touch')}/"

    superuser.post(f"{address}run_now/")
    form = initial_form_data(superuser, f"{address}edit/") | {"when": "@hourly"}
    edited = preview_and_save(superuser, f"{address}edit/", form, follow=True)
    deleted = superuser.post(f"{address}delete/", follow=True)

    assert Job.objects.using("other").count() == 1
    assert (page_messages(edited)[-1], page_messages(deleted)) == (
        "The schedule is saved.",
        ["The schedule touch is deleted."],
    )


def test_default_database_has_a_site_when_the_router_picks_a_shard(superuser, mount_sites, settings):
    class ByRequest:
        def db_for_write(self, model, **hints):
            return "other" if model._meta.app_label == "django_backwave" else None

    mount_sites()
    job, settings.DATABASE_ROUTERS = ready_job(), [ByRequest()]
    usual = "/admin-jobs/default/django_backwave/job/"

    assert f'href="{usual}"' in superuser.get(f"{MAIN}job/").text
    assert str(job.pk) in superuser.get(usual).text


def test_every_page_reads_only_its_database_and_links_stay_there(superuser, mount_sites):
    mount_sites()
    here, there = ready_job(), dead_letter()
    ready_job(using="other", key="order-7", generation=1)
    claimed_job(using="other")
    Limit.objects.using("other").create(key="gateway", at_once=1, spent_at=NOW)
    seen, left = set(), {OTHER}

    with CaptureQueriesContext(connections["default"]) as statements:
        while left:
            seen.add(url := left.pop())
            response = superuser.get(url, follow=True)
            assert response.status_code == 200, url
            assert response.request["PATH_INFO"].startswith(OTHER)
            assert "Jobs in other" in response.text
            assert "Database: other" in response.text
            assert str(here.pk) not in response.text
            text = re.sub(r'<nav class="bw-job bw-databases".*?</nav>', "", response.text, flags=re.DOTALL)
            assert '"/admin/' not in text, url
            links = map(unescape, re.findall(rf'href="({OTHER}[^"]*)"', text))
            left |= {link if "matching" in link else link.partition("?")[0] for link in links} - seen

    assert {f"{OTHER}job/{there.pk}/discard/", f"{OTHER}limit/gateway/change/", f"{OTHER}schedule/"} <= seen
    assert any("matching/requeue" in url for url in seen)
    assert [each["sql"] for each in statements if re.search(r'FROM ["`]\w*backwave', each["sql"])] == []


@pytest.mark.parametrize(
    ("page", "form"),
    [
        ("job/{}/cancel/", {}),
        ("job/", {"action": "cancel_selected"}),
        ("job/matching/cancel/?state=ready", {}),
    ],
)
def test_an_operation_changes_only_its_database(superuser, mount_sites, page, form):
    mount_sites()
    there = ready_job(using="other")
    twin = ready_job(id=there.pk)

    if "matching" in page:
        form = form_data(superuser.get(OTHER + page))

    response = superuser.post(OTHER + page.format(there.pk), form | {"_selected_action": there.pk})

    assert response.url.startswith(OTHER)
    assert (job_row(there, "other").state, job_row(twin).state) == (JobState.CANCELLED, JobState.READY)


def test_pause_and_limit_messages_name_the_database_they_apply_to(superuser, mount_sites):
    mount_sites()
    Limit.objects.using("other").create(key="gateway", at_once=1, spent_at=NOW)

    paused = superuser.post(f"{OTHER}pause/pause/", {"kind": "queue", "target": "mail"}, follow=True)
    limited = superuser.post(f"{OTHER}limit/gateway/change/", {"at_once": 2}, follow=True)

    assert (Pause.objects.using("other").count(), Pause.objects.count()) == (1, 0)
    assert "only to the database other" in page_messages(paused)[-1]
    assert "only to the database other" in page_messages(limited)[-1]
    assert f'href="{MAIN}pause/"' in paused.text
    assert f'href="{OTHER}pause/"' in superuser.get(f"{MAIN}pause/").text


def test_a_dead_delivery_is_requeued_without_shards(superuser, mount_sites):
    mount_sites(OTHER_DATABASES=["other"])
    delivery = dead_letter(name=DELIVER, queue="outbox")
    page = f"{OTHER}job/{delivery.pk}/"

    assert f'href="{page}change/"' in superuser.get(MAIN).text
    assert 'data-word="given-up"' in superuser.get(OTHER).text
    assert "Requeue job" in superuser.get(f"{page}change/").text
    superuser.post(f"{page}requeue/")

    assert job_row(delivery, "other").state == JobState.READY
    assert superuser.get(f"{OTHER}schedule/").status_code == 404
    assert f"{OTHER}schedule/" not in superuser.get(f"{MAIN}schedule/").text


def test_an_outbox_needs_no_worker_while_it_is_empty(superuser, mount_sites):
    mount_sites(OTHER_DATABASES=["other"])
    assert "All is well" in superuser.get(OTHER).text


def test_users_and_admin_log_stay_on_default_under_a_shard_router(mount_sites, settings):
    class ByGroup(JobAdmin):
        def get_queryset(self, request):
            jobs = super().get_queryset(request)
            is_limited = Group.objects.filter(user=request.user).exists()
            return jobs.filter(queue="mail") if is_limited else jobs

    mount_sites(make_admin_site(ByGroup))
    settings.DATABASE_ROUTERS = [CurrentShardRouter()]
    client = staff_client("ana", "view_job", "cancel_job")
    User.objects.get().groups.add(Group.objects.create(name="mail only"))
    job, hidden = ready_job(using="other", queue="mail"), ready_job(using="other")

    with CaptureQueriesContext(connections["other"]) as statements:
        listed = client.get(f"{OTHER}job/").text
        client.post(f"{OTHER}job/{job.pk}/cancel/")
        history = client.get(f"{OTHER}job/{job.pk}/history/")

    assert (str(job.pk) in listed, str(hidden.pk) in listed) == (True, False)
    assert list(history.context["action_list"]) == [LogEntry.objects.get()]
    assert not re.search("auth_|django_session|django_content|django_admin", str(list(statements)))
    assert client.get(f"{MAIN}job/{hidden.pk}/change/").url == f"{MAIN}job/"


@pytest.mark.parametrize("method", ["has_permission", "admin_view"])
def test_shard_site_uses_the_access_checks_of_the_projects_admin_site(superuser, mount_sites, method):
    class Asks(admin.AdminSite):
        def has_permission(self, request):
            return super().has_permission(request) and "verified" in request.COOKIES

    class Wraps(admin.AdminSite):
        def admin_view(self, view, cacheable=False):
            return Asks(self.name).admin_view(view, cacheable)

    site = make_admin_site(kind=Asks if method == "has_permission" else Wraps)
    mount_sites(site)
    job = ready_job(using="other")

    for page in (OTHER, f"{OTHER}job/", f"{OTHER}job/{job.pk}/cancel/"):
        assert superuser.post(page).url == f"/admin/login/?next={page}"
    superuser.cookies["verified"] = "yes"
    assert superuser.get(f"{OTHER}job/").status_code == 200
    assert superuser.get(f"{OTHER}pause/").status_code == 404
    assert reverse("admin:index") == "/admin/"


def test_shard_site_redirects_login_and_other_apps_to_the_main_site(superuser, mount_sites):
    mount_sites()
    response = Client().post("/admin-jobs/other/login/?next=/x", {"username": "root", "password": "x"})

    assert (response.status_code, response.url) == (307, "/admin/login/?next=%2Fx")
    assert not response.cookies
    assert superuser.get(reverse("admin-backwave-other:auth_user_changelist")).url == "/admin/auth/user/"
    assert superuser.get(f"{OTHER}job").url == f"{OTHER}job/"
    assert superuser.get("/admin-jobs/other/").url == OTHER
    assert staff_client("nobody").get(f"{OTHER}job/").status_code == 403


def test_custom_streaming_response_reads_from_the_shard(superuser, mount_sites):
    class Exports(JobAdmin):
        def changelist_view(self, request, extra_context=None):
            return StreamingHttpResponse(f"{Job.objects.count()} in {conf.jobs_database()}" for _ in "a")

    mount_sites(make_admin_site(Exports))
    ready_job(using="other")
    assert superuser.get(f"{OTHER}job/").getvalue() == b"1 in other"


@contextmanager
def extra_database_aliases(names):
    for name in names:
        connections.settings[name], connections[name] = connections.settings["other"], connections["other"]
    try:
        yield
    finally:
        for name in names:
            del connections.settings[name], connections[name]


def test_shard_links_work_with_many_aliases_and_special_characters(superuser, mount_sites):
    odd, job = ["eu.west", "eu west", "eu:west", "eu/<west>", "zürich"], ready_job(using="other")
    names = [*odd, *(f"s{number}" for number in range(45))]

    with extra_database_aliases(names):
        mount_sites(SHARDS=names)
        page = superuser.get(f"{MAIN}job/").text
        links = {unescape(name): url for url, name in re.findall(r'href="(/admin-jobs/.*?)">(.*?)<', page)}

        assert list(links) == names
        assert "<summary>Other databases" in page
        for name in odd:
            text = unescape(superuser.get(links[name]).text)
            assert f"Database: {name}<" in text
            assert f"{links[name]}{job.pk}/change/" in text


def test_main_overview_covers_all_databases_and_shard_overview_only_its_own(superuser, mount_sites):
    mount_sites()
    here, there = ready_job(queue="here", state=6, finished_at=NOW), dead_letter()

    main, own = superuser.get(MAIN).text, superuser.get(OTHER).text

    assert f"{MAIN}job/{here.pk}/change/" in main
    assert "Database other: 1 job of" in main
    assert f"{OTHER}job/{there.pk}/change/" in main
    assert f"{OTHER}job/{there.pk}/change/" in own
    assert str(here.pk) not in own


def test_pages_explain_how_to_mount_shard_sites_if_they_are_missing(superuser, settings):
    settings.BACKWAVE = {"SHARDS": ["other"]}
    job = dead_letter()

    overview = superuser.get(MAIN).text
    said = page_messages(superuser.get(f"{MAIN}job/{job.pk}/change/", follow=True))

    assert f"backwave_why {job.pk} --database other" in overview
    assert "admin.shards.urls()" in overview
    assert "The database other has jobs" in said[0]


def test_admin_does_not_query_other_databases_without_shards_or_sites(superuser, settings):
    settings.BACKWAVE = {"OTHER_DATABASES": ["other"]}
    job = ready_job(using="other")

    with CaptureQueriesContext(connections["other"]) as statements:
        assert "bw-databases" not in superuser.get(f"{MAIN}job/?q={job.pk}").text
        assert superuser.get(f"{MAIN}job/{job.pk}/change/").url == "/admin/"
    assert len(statements) == 0


@pytest.mark.parametrize("page", ["job/{}/change/", "job/?q=job={}"])
def test_job_url_on_the_wrong_shard_site_redirects_to_the_right_one(superuser, mount_sites, page):
    mount_sites()
    here, there = ready_job(), ready_job(using="other")

    assert superuser.get(MAIN + page.format(there.pk)).url == f"{OTHER}job/{there.pk}/change/"
    assert superuser.get(OTHER + page.format(here.pk)).url == f"{MAIN}job/{here.pk}/change/"
    assert superuser.get(OTHER + page.format(new_id()), follow=True).request["PATH_INFO"] == f"{OTHER}job/"


def test_a_search_with_jobs_in_two_databases_shows_its_own_and_links_the_rest(superuser, mount_sites):
    mount_sites()
    here, there = ready_job(), ready_job(using="other")

    response = superuser.get(f"{MAIN}job/", {"q": f"{here.pk} {there.pk}"})

    assert response.context["cl"].result_list == [here]
    assert f'href="{OTHER}job/?q={there.pk}"' in response.text


def test_a_button_on_the_wrong_site_changes_nothing(superuser, mount_sites):
    mount_sites()
    job = ready_job(using="other")

    response = superuser.post(f"{MAIN}job/{job.pk}/cancel/", follow=True)

    assert page_messages(response) == ["Nothing was changed.", "This job is in the database other."]
    assert job_row(job, "other").state == JobState.READY


@pytest.fixture(params=["away", "silent"])
def unreachable_shard(request, monkeypatch):
    """Make "other" a PostgreSQL server that refuses connections, or takes them and says nothing."""
    pytest.importorskip("psycopg")
    monkeypatch.setattr(unresponsive, "PROBE_TIMEOUT_SECONDS", 1.0)
    monkeypatch.setattr(unresponsive, "_probes", {})
    with socket.socket() as server, ExitStack() as stack:
        server.bind(("127.0.0.1", 0))
        if request.param == "silent":
            server.listen()
        values = connections.settings["other"] | {"ENGINE": "django.db.backends.postgresql", "NAME": "x"}
        values |= {"HOST": "127.0.0.1", "PORT": server.getsockname()[1]}
        values["OPTIONS"] = {"connect_timeout": 2 * int(WAIT_TIMEOUT)}
        stack.callback(connections.__setitem__, "other", connections["other"])
        stack.enter_context(pytest.MonkeyPatch.context()).setitem(connections.settings, "other", values)
        connections["other"] = connections.create_connection("other")
        yield


def test_unavailable_shard_returns_503_and_does_not_block_the_main_site(
    superuser, mount_sites, unreachable_shard
):
    mount_sites()
    job, began = ready_job(state=6, finished_at=NOW), time.monotonic()

    for response in (superuser.get(f"{OTHER}job/"), superuser.post(f"{OTHER}job/{job.pk}/cancel/")):
        assert response.status_code == 503
        assert "The database other is not available" in response.text
        assert f'href="{MAIN}"' in response.text
    overview = superuser.get(MAIN).text
    said = page_messages(superuser.get(f"{MAIN}job/{new_id()}/change/", follow=True))

    assert "database other" in overview
    assert f"{MAIN}job/{job.pk}/change/" in overview
    assert "may be there" in said[0]
    assert time.monotonic() - began < WAIT_TIMEOUT, "a page has waited for the connect_timeout"


def test_overview_queries_shards_concurrently(superuser, mount_sites, monkeypatch):
    mount_sites(SHARDS=["default", "other"])
    both, passed = threading.Barrier(2, timeout=WAIT_TIMEOUT), []
    monkeypatch.setattr(
        databases, "fail_if_unresponsive", lambda alias: nullcontext(passed.append(both.wait()))
    )

    superuser.get(MAIN)

    assert len(passed) == 2


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_job_copy_is_enqueued_on_its_shard_with_that_shards_model_instances(
    superuser, mount_sites, monkeypatch
):
    mount_sites()
    first, second = (Entry.objects.using("other").create(key=key) for key in "ab")
    old = form_handlers.typed.enqueue(1, entry=first)
    monkeypatch.setitem(connections["default"].settings_dict, "ATOMIC_REQUESTS", True)

    copy = submit_enqueue_form(superuser, f"{OTHER}job/{old.id}/enqueue/", entry=second.pk).context[
        "original"
    ]

    assert copy.payload["kwargs"][1]["entry"] == {"$row": ["app.Entry", second.pk, "other"]}
    assert Action.objects.using("other").get().job_id == copy.pk
    assert not Job.objects.exists()


def test_double_click_on_a_shards_page_is_recorded_in_that_shard(superuser, mount_sites):
    mount_sites()
    address = f"{OTHER}job/{dead_letter().pk}/requeue/"
    form = {"csrfmiddlewaretoken": str(superuser.get(f"{OTHER}job/").context["csrf_token"])}
    superuser.post(address, form)
    Job.objects.using("other").update(state=JobState.DEAD_LETTERED)

    superuser.post(address, form)

    assert Job.objects.using("other").get().state == JobState.DEAD_LETTERED
    assert not Operation.objects.using("default").exists()
