"""Metrics, health and progress over HTTP."""

import asyncio
import re
import sys
from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import pytest
from django.contrib import admin
from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError, connection
from django.template import Context, Template
from prometheus_client import CollectorRegistry, make_asgi_app

from django_backwave import operations
from django_backwave.admin import JobAdmin
from django_backwave.checks import check_settings
from django_backwave.contrib.prometheus import BackWaveCollector
from django_backwave.models import Job, Tally
from django_backwave.monitoring import health
from django_backwave.store import tally
from django_backwave.views import progress
from tests.admin.conftest import job_with_secrets, staff_client
from tests.monitoring import handlers
from tests.monitoring.support import (
    BEARER,
    TOKEN,
    add_to_tally,
    clear_caches,
    dead_letter_id,
    scrape_metrics,
    table_locked,
)
from tests.monitoring.why.support import JOB_NAME, register_live_worker
from tests.support.factories import NOW, claimed_job, now_plus, ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

METRICS, HEALTH = "/backwave/metrics", "/backwave/health"


@pytest.fixture(autouse=True)
def login_required(settings):
    settings.MIDDLEWARE = [*settings.MIDDLEWARE, "django.contrib.auth.middleware.LoginRequiredMiddleware"]


@pytest.mark.parametrize(
    ("token", "sent", "status"),
    [
        (TOKEN, f"Bearer {TOKEN}", 200),
        (f"{TOKEN}\n", f"bearer  {TOKEN} ", 200),
        (TOKEN, f"Bearer {TOKEN}é", 401),
        (TOKEN, "", 401),
        ("", "Bearer ", 401),
        ("s3cret", "Bearer s3cret", 401),
        (None, "Bearer None", 401),
    ],
)
def test_metrics_endpoint_validates_the_bearer_token(client, settings, token, sent, status):
    settings.BACKWAVE = {"METRICS_TOKEN": token}
    response = client.get(METRICS, headers={"Authorization": sent})
    assert (response.status_code, "no-store" in response["Cache-Control"]) == (status, True)
    assert len(check_settings()) == (token in ("", "s3cret"))
    assert "s3cret" not in str(check_settings())


def test_metrics_need_view_job_and_the_prometheus_extra(monkeypatch):
    assert staff_client("bob").get(METRICS).status_code == 401
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    assert "[prometheus]" in staff_client("ada", "view_job").get(f"{METRICS}/").text


def test_user_with_a_restricted_job_queryset_gets_no_metrics_or_health_details(monkeypatch):
    class Tenant(JobAdmin):
        def get_queryset(self, request):
            jobs = super().get_queryset(request)
            return jobs if request.user.username == "boss" else jobs.filter(queue="mine")

    monkeypatch.setitem(admin.site._registry, Job, Tenant(Job, admin.site))
    ada, boss = staff_client("ada", "view_job"), staff_client("boss", "view_job")

    assert [each.get(METRICS).status_code for each in (ada, boss)] == [401, 200]
    assert [each.get(f"{HEALTH}?max_dead=0").status_code for each in (ada, boss)] == [401, 503]
    assert ada.get(HEALTH).text == "trouble\n"
    assert ada.get(METRICS, headers=BEARER).status_code == 200


@pytest.mark.parametrize(("many", "kept"), [(1, 5), (0, 60)])
def test_dead_letter_count_is_cached_longer_only_when_it_is_large(client, monkeypatch, many, kept):
    def code(seconds):
        monkeypatch.setattr(health.clock, "monotonic", lambda: seconds)
        return client.get(f"{HEALTH}?max_dead=0", headers=BEARER).status_code

    monkeypatch.setattr(health, "SLOW_DEAD_COUNT", many)
    register_live_worker()
    job = dead_letter_id()
    assert code(0) == 503
    operations.discard([job])

    assert (code(kept - 1), code(kept)) == (503, 200)


@pytest.mark.django_db(transaction=True)
def test_the_collector_answers_in_the_librarys_asgi_app():
    registry, answer = CollectorRegistry(), []
    registry.register(BackWaveCollector())

    async def send(event):
        answer.append(event.get("body", b""))

    receive = AsyncMock(return_value={"type": "http.request"})
    asyncio.run(make_asgi_app(registry)({"type": "http", "headers": []}, receive, send))

    assert b'backwave_up{database="default"} 1.0' in b"".join(answer)


def test_metrics_report_queues_workers_attempts_and_durations():
    (
        register_live_worker(),
        dead_letter_id(),
        claimed_job(queue="default"),
        ready_job(now=now_plus(-7)),
        ready_job(now=now_plus(7)),
        ready_job(queue='"\\'),
    )
    add_to_tally(3, bucket=2), add_to_tally(2, "Timeout", bucket=3), add_to_tally(1, "Lost", bucket=-1)
    expected = {
        "up default": 1,
        **{
            f"queue_jobs default default {state}": 1 for state in ("due", "later", "running", "dead_lettered")
        },
        'queue_jobs default "\\ due': 1,
        "queue_oldest_due_age_seconds default default": 7,
        "workers default alive": 1,
        "worker_slots default free": 1,
        f"attempts_total default {JOB_NAME} failed default": 3,
        f"attempts_total default {JOB_NAME} timed_out default": 0,
        f"attempts_total default {handlers.atomic.job_name} failed default": 0,
        f"run_seconds_bucket default {JOB_NAME} 0.004": 3,
        f"run_seconds_bucket default {JOB_NAME} 0.016": 5,
        f"run_seconds_count default {JOB_NAME}": 5,
        "wait_seconds_sum default default": 2.5,
    }
    found = scrape_metrics()
    assert {key: found.get(key) for key in expected} == expected


def test_attempts_total_never_decreases_after_a_prune_or_failover():
    key = f"attempts_total default {JOB_NAME} succeeded default"
    add_to_tally(100, ago=50_000)
    tally.roll_up(using="default")
    assert scrape_metrics()[key] == 100
    Tally.objects.update(count=90)
    assert scrape_metrics()[key] == 100
    add_to_tally(15)
    assert scrape_metrics()[key] == 105


def test_too_many_dead_jobs_give_no_number_rather_than_a_wrong_one(monkeypatch, client):
    monkeypatch.setattr(health, "MAX_COUNT", 1)
    register_live_worker(), dead_letter_id(), dead_letter_id()
    assert not [key for key in scrape_metrics() if "dead_lettered" in key]
    assert "too many" in client.get(f"{HEALTH}?max_dead=5", headers=BEARER).text


def test_the_collector_joins_a_registry_without_a_query(django_assert_num_queries):
    registry = CollectorRegistry(auto_describe=True)
    with django_assert_num_queries(0):
        registry.register(BackWaveCollector())
    assert registry.get_sample_value("backwave_up", {"database": "default"}) == 1


@pytest.mark.parametrize(
    ("query", "status", "text"),
    [
        ("", 200, "ok"),
        ("max_due_age=300&max_dead=1&require_served=False&_=1", 200, "ok"),
        ("Max-Due-Age= 299", 503, "Queue mail: a job has been due for 300 s."),
        ("max_dead=0", 503, "quarantined: 1."),
        ("require_served", 503, "No live worker serves the queue mail."),
        ("max_due_age=nan", 400, "max_due_age can't be 'nan'"),
        ("max_dead=-1", 400, "max_dead can't be '-1'"),
        ("require_served=maybe", 400, "Enter 1 or 0"),
        ("max_age=5", 400, "no parameter 'max_age'"),
    ],
)
def test_health_status_code_follows_the_query_thresholds(client, query, status, text):
    (
        register_live_worker(queues=["default"]),
        dead_letter_id(),
        ready_job(queue="mail", now=now_plus(-300)),
        ready_job(queue="held", now=now_plus(-999)),
    )
    operations.pause(queue="held")
    response = client.get(f"{HEALTH}?{query}", headers=BEARER)
    assert (response.status_code, text in response.text, "held" in response.text) == (status, True, False)


def test_anonymous_health_check_gets_no_details_and_results_are_cached(
    client, django_assert_num_queries, monkeypatch
):
    monkeypatch.setattr("django_backwave.store.database.clock.monotonic", now := Mock(return_value=0))
    assert client.get(HEALTH).text == "trouble\n"
    register_live_worker()
    with django_assert_num_queries(0):
        assert client.get(f"{HEALTH}?max_dead=3").status_code == 401
        assert client.get(f"{HEALTH}?max_due_age=3", headers=BEARER).text == "trouble\nNo worker is alive.\n"
    now.return_value = 5
    assert client.get(HEALTH).text == "ok\n"


@pytest.mark.django_db(transaction=True)
def test_database_outage_gives_health_503_and_up_metric_0(superuser, client, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
        patch.setattr(connection, "ensure_connection", Mock(side_effect=OperationalError("refused")))
        assert client.get(HEALTH).status_code == 503
        assert client.get(METRICS, headers=BEARER).status_code == 200
        assert scrape_metrics() == {"up default": 0}
        assert superuser.get(HEALTH).status_code == 503
        assert superuser.get(METRICS).status_code == 401  # nobody can tell whose session it is


@pytest.mark.django_db(transaction=True)
@pytest.mark.only_on("postgres", "mysql")
def test_health_reports_trouble_while_a_table_is_locked(client):
    register_live_worker()
    with table_locked():
        assert client.get(HEALTH, headers=BEARER).text == "trouble\nThe database does not answer.\n"
    clear_caches()
    assert client.get(HEALTH).status_code == 200


def render_progress_tag(job):
    return Template("{% load backwave %}{% backwave_progress job %}").render(Context({"job": job}))


@pytest.mark.parametrize(
    ("kind", "state", "percent"),
    [
        ("ready", "waiting", 0),
        ("running", "running", None),
        ("succeeded", "succeeded", 100),
        ("dead", "failed", 0),
    ],
)
def test_progress_endpoint_returns_the_state_without_payload_data(client, kind, state, percent):
    job = job_with_secrets(kind)
    answer = client.get(progress.progress_url(job.pk)).json()
    assert (answer["state"], answer["percent"], answer["finished"]) == (
        state,
        percent,
        "data-url" not in render_progress_tag(job),
    )
    assert "s3cret" not in f"{answer}{render_progress_tag(job)}"


def test_progress_endpoint_requires_an_unexpired_signed_url(client, monkeypatch):
    job_id = claimed_job().job_id
    Job.objects.update(progress={"done": 1, "total": 4, "message": "<b>", "at": NOW.isoformat()})
    html = render_progress_tag(f" {job_id} ".upper())
    assert 'value="25"' in html
    assert "&lt;b&gt;" in html
    address = re.search('data-url="(.*?)"', html)[1]
    assert client.get(address).json()["message"] == "<b>"
    assert client.get(f"/backwave/progress/{job_id}").status_code == 403
    monkeypatch.setattr(progress, "URL_MAX_AGE", -1)
    assert client.get(address).status_code == 403


def test_progress_tag_handles_missing_jobs_bad_arguments_and_missing_urls(settings):
    assert render_progress_tag(None) == ""
    assert "No longer known" in render_progress_tag(uuid4())
    with pytest.raises(ValueError, match="got 7"):
        render_progress_tag(7)
    settings.ROOT_URLCONF = ()  # Django takes patterns in place of a module
    with pytest.raises(ImproperlyConfigured, match="to your urlpatterns"):
        render_progress_tag(uuid4())
