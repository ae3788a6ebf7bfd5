"""Every page, walked by everybody: what is seen, what is refused, and that looking changes nothing."""

from __future__ import annotations

import copy
import json
import re
from datetime import UTC, datetime, timedelta

import pytest
from django.contrib.admin.models import LogEntry
from django.test import Client, override_settings
from django.utils.csp import CSP

from django_backwave.core.outcome import SHUTDOWN_CAUSE, Failed, timeout_outcome
from django_backwave.core.policy import Backoff
from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.states import JobState
from django_backwave.models import Action, Job, Worker
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.operate import actions
from django_backwave.store.running.heartbeat import register_worker
from tests.admin.conftest import (
    JOB_SITUATIONS,
    SECRETS,
    admin_url,
    job_with_secrets,
    without_retry_error_query,
)
from tests.support.factories import (
    ERROR,
    NOW,
    WORKER,
    claimed_job,
    job_with_expired_lease,
    make_report,
    ready_job,
    settle_reports,
    snapshot_tables,
)

pytestmark = pytest.mark.django_db


@pytest.fixture
def job():
    """Lay out one of everything, and return the job that operators have dealt with."""
    now = datetime.now(UTC)
    register_worker(
        name=WORKER,
        host="host",
        pid=1,
        started_at=now,
        queues=["mail"],
        names=["shop.send_receipt"],
        concurrency=4,
        version="0.1.0",
        using="default",
    )
    claimed_job(now=now)
    job = ready_job(queue="mail")
    actions.cancel([job.pk], actor="7 ann", using="default")
    return job


def page_urls(job):
    """Return the address of every page that can be read."""
    return [
        *(admin_url(model, "changelist") for model in ("job", "lease", "worker", "action")),
        admin_url("job", "change", job.pk),
        admin_url("job", "history", job.pk),
        admin_url("worker", "change", WORKER.replace(":", "_3A")),
    ]


def forbidden_urls(job):
    """Return addresses where something would be added, changed or deleted."""
    keys = {"job": job.pk, "lease": job.pk, "worker": WORKER, "action": Action.objects.get().pk}
    for model, key in keys.items():
        yield admin_url(model, "add")
        yield admin_url(model, "delete", key)


def snapshot_database():
    rows = [list(model.objects.order_by("pk").values()) for model in (Worker, Action, LogEntry)]
    return [*snapshot_tables(), *rows]


@pytest.mark.parametrize("client_name", ["superuser", "viewer", "canceller"])
def test_user_with_view_permissions_can_open_every_page(request, job, client_name):
    client = request.getfixturevalue(client_name)
    before = snapshot_database()

    for page in page_urls(job):
        assert client.get(page).status_code == 200, page

    assert snapshot_database() == before


def test_staff_without_permission_sees_nothing(staff_without_permissions, job):
    before = snapshot_database()

    for page in [*page_urls(job), admin_url("lease", "change", job.pk), admin_url("action", "change", 1)]:
        assert staff_without_permissions.get(page).status_code == 403, page
    for verb in ("cancel", "requeue"):
        assert staff_without_permissions.post(admin_url("job", verb, job.pk)).status_code == 403
    assert (
        staff_without_permissions.post(
            admin_url("job", "changelist"), {"action": "cancel_selected"}
        ).status_code
        == 403
    )

    assert snapshot_database() == before


def test_anonymous_is_sent_to_the_login(job):
    client, before = Client(), snapshot_database()

    for page in [*page_urls(job), *forbidden_urls(job)]:
        for response in (client.get(page), client.post(page)):
            assert response.status_code == 302, page
            assert response.url.startswith("/admin/login/")
    for verb in ("cancel", "requeue"):
        assert client.post(admin_url("job", verb, job.pk)).url.startswith("/admin/login/")

    assert snapshot_database() == before


@pytest.mark.parametrize("client_name", ["superuser", "viewer"])
def test_add_change_and_delete_views_are_forbidden(request, job, client_name):
    client = request.getfixturevalue(client_name)
    before = snapshot_database()

    for page in forbidden_urls(job):
        assert client.get(page).status_code == 403, page
        assert client.post(page, {"post": "yes"}).status_code == 403, page
    for page in (
        admin_url("job", "change", job.pk),
        admin_url("worker", "change", WORKER),
        admin_url("action", "change", 1),
    ):
        assert client.post(page, {"state": 3, "name": "x", "_save": "1"}).status_code == 403, page
    delete = {"action": "delete_selected", "_selected_action": [str(job.pk)], "post": "yes"}
    client.post(admin_url("job", "changelist"), delete)

    assert snapshot_database() == before


@pytest.mark.parametrize("model", ["job", "lease", "worker", "action"])
@pytest.mark.parametrize(
    "query",
    [
        "payload__contains=s",
        "output__startswith=a",
        "cause__regex=x",
        "attempts__traceback__contains=s",
        "id__in=1,2",
        "names__contains=x",
        "priority=0",
    ],
)
def test_field_lookups_in_the_query_string_return_400(superuser, model, query):
    """Else a user without `view_payload` would read a secret letter by letter, or every row."""
    assert superuser.get(f"{admin_url(model, 'changelist')}?{query}").status_code == 400


def test_to_field_for_payload_or_cause_returns_400(superuser, job):
    for query in ("_to_field=payload", "_to_field=cause"):
        assert superuser.get(f"{admin_url('job', 'changelist')}?{query}").status_code == 400
        assert superuser.get(f"{admin_url('job', 'change', job.pk)}?{query}").status_code == 400


@pytest.mark.parametrize(
    "kind",
    [kind if kind == "dead" else pytest.param(kind, marks=pytest.mark.slow) for kind in JOB_SITUATIONS],
)
def test_payload_data_is_hidden_on_all_pages_without_view_payload(viewer, canceller, superuser, kind):
    """No page, list, history or message shows what `view_payload` is for."""
    job = job_with_secrets(kind)
    actions.cancel([job.pk], actor="7 ann", using="default")
    addresses = [
        *page_urls(job)[:-1],
        f"{admin_url('job', 'changelist')}?q={job.pk}",
        f"{admin_url('job', 'changelist')}?_popup=1",
        admin_url("lease", "change", job.pk),
    ]

    for client in (viewer, canceller):
        shown = [client.get(page, follow=True).content.decode() for page in addresses]
        shown.append(client.post(admin_url("job", "cancel", job.pk), follow=True).content.decode())
        for page in shown:
            assert "s3cret" not in page
    assert "needs the permission django_backwave.view_payload" in shown[4]

    page = superuser.get(admin_url("job", "change", job.pk)).content.decode()
    assert SECRETS["payload"] in page
    assert "needs the permission" not in page


def test_superuser_sees_payload_output_and_error_details(superuser):
    page = superuser.get(admin_url("job", "change", job_with_secrets("dead").pk)).content.decode()
    assert [SECRETS[key] in page for key in ("payload", "cause", "message", "traceback")] == [True] * 4

    page = superuser.get(admin_url("job", "change", job_with_secrets("succeeded").pk)).content.decode()
    assert SECRETS["output"] in page


@pytest.mark.parametrize(("length", "is_shortened"), [(65_000, False), (1_000_000, True)])
def test_job_page_shows_any_text_and_shortens_a_long_output(superuser, length, is_shortened):
    job = job_with_secrets("succeeded")
    Job.objects.filter(pk=job.pk).update(output=["<b>\0\udcff", "x" * length, "the end"])

    page = superuser.get(admin_url("job", "change", job.pk)).content.decode()

    assert r"&lt;b&gt;\u0000\udcff" in page
    assert ("characters are shown" in page, "the end" in page) == (is_shortened, not is_shortened)
    assert len(page) < 200_000


def test_payload_columns_are_not_queried_without_view_payload(viewer, django_assert_max_num_queries):
    job = job_with_secrets("dead")

    with django_assert_max_num_queries(26) as queries:
        viewer.get(admin_url("job", "change", job.pk))

    for query in queries.captured_queries:
        for column in ("payload", "output", "cause", "message", "traceback"):
            assert f'"{column}"' not in without_retry_error_query(query["sql"]).replace("`", '"')


def test_job_name_queue_and_arguments_are_html_escaped(superuser):
    markup = "<script>alert(1)</script>"
    job = claimed_job(payload=json.dumps({"args": [markup], "kwargs": {}}), name=markup)
    Job.objects.filter(pk=job.job_id).update(queue=markup)

    for page in (
        admin_url("job", "changelist"),
        admin_url("lease", "changelist"),
        admin_url("job", "change", job.job_id),
    ):
        assert markup not in superuser.get(page).content.decode()


def test_unknown_job_id_redirects_with_a_message(superuser, job):
    for key in ("0190a0a0-0000-7000-8000-000000000000", "nonsense"):
        response = superuser.get(admin_url("job", "change", key), follow=True)

        assert response.redirect_chain
        assert "exist. Perhaps it was deleted?" in response.content.decode()


@pytest.mark.parametrize(
    "outcome", [Failed(ERROR, delay=600.0), timeout_outcome(30)], ids=["retry", "time-out"]
)
def test_a_failed_job_with_tries_left_says_when_it_runs_next(superuser, outcome):
    job = claimed_job(now=None, backoff=Backoff(base=600, cap=600, jitter=0))
    assert settle_reports(make_report(job, outcome), now=None) == [SettleVerdict.APPLIED]

    page = superuser.get(admin_url("job", "change", job.job_id)).context["page"]

    assert page.reasons[0].code == "retry"
    assert "Due" in [str(label) for label, _ in page.facts]


@pytest.mark.parametrize("max_attempts", [1, 10], ids=["dead-lettered", "released"])
def test_a_jobs_history_shows_a_shutdown(superuser, max_attempts):
    job = job_with_expired_lease(max_attempts=max_attempts)
    Job.objects.update(cause=SHUTDOWN_CAUSE)
    expire(jitter=float, using="default", now=NOW)

    page = superuser.get(admin_url("job", "change", job.job_id)).content.decode()

    assert "A shutdown of its worker interrupted this attempt." in page


@pytest.mark.parametrize("state", JobState)
def test_job_page_explains_each_state(superuser, state):
    changes = {"worker": WORKER, "lease_expires_at": ready_job().due_at} if state is JobState.RUNNING else {}
    job = ready_job(state=state, **changes)

    response = superuser.get(admin_url("job", "change", job.pk))

    said = response.content.decode()
    words = {
        JobState.WAITING: "It waits for something",
        JobState.READY: "No worker is alive.",
        JobState.RUNNING: "no worker is alive to take over",
        JobState.SUCCEEDED: "It succeeded",
        JobState.CANCELLED: "It was cancelled",
        JobState.DEAD_LETTERED: "It was dead-lettered",
        JobState.QUARANTINED: "It was quarantined",
    }
    assert words[state] in said


def test_lease_list_shows_worker_expiry_and_cancel_request(viewer, job):
    claimed_job(worker="gone:9:z", lease=60, now=datetime.now(UTC) - timedelta(hours=2))
    asked = claimed_job(worker=WORKER, lease=3600, now=datetime.now(UTC))
    actions.cancel([asked.job_id], using="default")

    page = viewer.get(admin_url("lease", "changelist")).content.decode()

    assert "gone:9:z" in page
    assert "no longer known" in page
    assert "lapsed 1 h 59 min ago" in page
    assert re.search(r"59 min \d+ s left", page)
    assert "asked to stop" in page
    assert page.index("gone:9:z") < page.index(WORKER + "</code>")
    assert str(job.pk) not in page

    only = viewer.get(f"{admin_url('lease', 'changelist')}?worker=gone:9:z").context["cl"].result_list
    assert [lease.worker for lease in only] == ["gone:9:z"]


def test_lease_and_action_lists_do_not_link_to_jobs_without_view_job(db):
    from tests.admin.conftest import staff_client

    lease = claimed_job(now=datetime.now(UTC))
    actions.cancel([lease.job_id], actor="7 ann", using="default")
    client = staff_client("lease-only", "view_lease", "view_action")

    for model in ("lease", "action"):
        page = client.get(admin_url(model, "changelist")).content.decode()
        assert str(lease.job_id) in page
        assert admin_url("job", "change", lease.job_id) not in page
    assert client.get(admin_url("lease", "change", lease.job_id), follow=True).status_code == 403


def test_worker_list_shows_alive_workers_before_silent_ones(viewer, job):
    register_worker(
        name="old:1:x",
        host="old",
        pid=1,
        started_at=datetime.now(UTC),
        queues=None,
        names=[],
        concurrency=1,
        version="",
        using="default",
        now=datetime.now(UTC) - timedelta(minutes=3),
    )

    page = viewer.get(admin_url("worker", "changelist")).content.decode()

    assert page.index(">alive<") < page.index(">silent<")
    assert "3 min ago" in page


def test_actions_show_who_did_what(viewer, job):
    page = viewer.get(admin_url("action", "changelist")).content.decode()

    for text in ("7 ann", "cancelled", admin_url("job", "change", job.pk)):
        assert text in page
    found = viewer.get(f"{admin_url('action', 'changelist')}?q={job.pk}").context["cl"].result_list
    assert [action.job_id for action in found] == [job.pk]


@pytest.mark.parametrize("use_tz", [True, False])
def test_pages_show_times_in_the_project_time_zone(superuser, use_tz):
    """Instants are shown in the project's zone, whether or not Django's are aware."""
    job = claimed_job(now=datetime(2026, 7, 1, 12, 0, tzinfo=UTC), lease=60)
    settle_reports(make_report(job), now=datetime(2026, 7, 1, 12, 0, 30, tzinfo=UTC))
    claimed_job(now=datetime.now(UTC))

    with override_settings(USE_TZ=use_tz, TIME_ZONE="Europe/Berlin"):
        page = superuser.get(admin_url("job", "change", job.job_id)).content.decode()
        listed = superuser.get(f"{admin_url('job', 'changelist')}?state=succeeded").content.decode()
        assert superuser.get(admin_url("lease", "changelist")).status_code == 200

    for shown in (page, listed):
        assert "2026-07-01 14:00:30" in shown
        assert 'datetime="2026-07-01T12:00:30.000+00:00"' in shown


def test_all_pages_render_in_a_right_to_left_language(superuser, job):
    """Every page renders in a language of another direction."""
    with override_settings(LANGUAGE_CODE="ar"):
        for page in page_urls(job):
            assert superuser.get(page).status_code == 200


@pytest.mark.django_db(databases=["default", "other"])
@pytest.mark.parametrize("client_name", ["superuser", "viewer"])
def test_job_pages_read_from_the_configured_database(request, client_name):
    client = request.getfixturevalue(client_name)
    job = ready_job(using="other")

    with override_settings(BACKWAVE={"DATABASE": "other"}):
        listed = client.get(admin_url("job", "changelist")).context["cl"].result_list
        page = client.get(admin_url("job", "change", job.pk))

    assert [row.pk for row in listed] == [job.pk]
    assert page.status_code == 200


def test_every_script_and_style_sheet_of_ours_has_the_csp_nonce(superuser, settings, job):
    settings.MIDDLEWARE = ["django.middleware.csp.ContentSecurityPolicyMiddleware", *settings.MIDDLEWARE]
    settings.SECURE_CSP = {"default-src": [CSP.NONCE]}
    [engine] = copy.deepcopy(settings.TEMPLATES)
    engine["OPTIONS"]["context_processors"].append("django.template.context_processors.csp")
    settings.TEMPLATES = [engine]

    for page in [*page_urls(job), "/admin/django_backwave/", admin_url("pause", "changelist")]:
        response = superuser.get(page)
        [nonce] = re.findall(r"'nonce-(.+?)'", response["Content-Security-Policy"])
        tags = re.findall(r"<(?:script|link)[^>]*django_backwave/[^>]*>", response.text)

        assert [tag for tag in tags if f'nonce="{nonce}"' not in tag] == [], page
    assert tags
