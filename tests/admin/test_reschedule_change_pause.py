"""Reschedule, change, pause and "all that match" in the admin: who may, what is said and written."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from importlib import import_module

import pytest
from django.contrib.admin import site
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.contrib.messages.storage.cookie import CookieStorage
from django.core.exceptions import PermissionDenied
from django.db import connections
from django.test import Client, override_settings

from django_backwave.admin.jobs.actions import bulk_operations as pages
from django_backwave.admin.jobs.operations import CANCEL
from django_backwave.admin.jobs.views import JobAdmin
from django_backwave.base.ids import new_id
from django_backwave.core.states import JobState
from django_backwave.models import Action, Job, Pause
from django_backwave.store.operate import actions, bulk, pause
from tests.admin.conftest import VIEW_PERMISSIONS, admin_url, page_messages, staff_client
from tests.admin.forms import confirm_all, form_data
from tests.support.factories import claimed_job, job_row, now_plus, ready_job, snapshot_tables

import_module("tests.api.handlers")  # it makes the queue "mail" known

pytestmark = pytest.mark.django_db

FORMS = {
    "reschedule": {"due_at": "2130-01-01T10:30"},
    "run_now": {},
    "move": {"priority": "7", "queue": "mail"},
}
every_form = pytest.mark.parametrize("verb", FORMS)
LATER = datetime(2130, 1, 1, 16, 30, tzinfo=UTC)  # the tests run in Chicago's time


@pytest.fixture
def operator(db):
    """Sees every page, and may operate."""
    return staff_client("operator", *VIEW_PERMISSIONS, "view_pause", "operate_job")


def press_button(client, verb, job, **form):
    return client.post(admin_url("job", verb, job.pk), FORMS[verb] | form, follow=True)


def snapshot_database():
    rows = [list(model.objects.order_by("pk").values()) for model in (Action, Pause, LogEntry)]
    return [*snapshot_tables(), *rows]


# One job.


@pytest.mark.parametrize("state", [JobState.READY, JobState.WAITING])
def test_reschedule_run_now_and_move_change_a_pending_job_and_are_logged(operator, state):
    job = ready_job(state=state, due_at=now_plus(9**9))

    assert page_messages(press_button(operator, "reschedule", job)) == ["The job was rescheduled."]
    assert job_row(job).due_at == LATER
    assert page_messages(press_button(operator, "run_now", job)) == ["The job is due now."]
    assert job_row(job).due_at < LATER
    page = press_button(operator, "move", job)
    assert page_messages(page) == ["The job's priority or queue was changed."]
    assert (job_row(job).priority, job_row(job).queue) == (7, "mail")

    assert [action.verb for action in Action.objects.order_by("pk")] == ["reschedule", "run_now", "change"]
    shown = page.content.decode()
    for text in (
        "rescheduled to 2130-01-01 16:30:00 UTC",
        "due now",
        "to the queue mail",
        "<td>operator (id ",
    ):
        assert text in shown
    assert [entry.change_message for entry in LogEntry.objects.order_by("pk")] == [
        "Rescheduled.",
        "Made due now.",
        "Priority or queue changed.",
    ]


def test_a_job_is_moved_to_a_queue_with_a_comma(operator):
    job = ready_job()

    press_button(operator, "move", job, queue="eu,us")

    assert job_row(job).queue == "eu,us"


@every_form
def test_running_or_finished_job_cannot_be_rescheduled_or_moved(operator, verb):
    running, ended = claimed_job(), ready_job(state=JobState.SUCCEEDED)
    before = snapshot_database()

    assert page_messages(press_button(operator, verb, job_row(running))) == [
        "Nothing was changed: the job is already running."
    ]
    assert page_messages(press_button(operator, verb, ended)) == [
        "Nothing was changed: the job has finished."
    ]
    assert snapshot_database() == before
    for job_id in (running.job_id, ended.pk):
        assert "Reschedule" not in operator.get(admin_url("job", "change", job_id)).content.decode()


@pytest.mark.parametrize(
    ("verb", "form"),
    [
        ("reschedule", {"due_at": ""}),
        ("reschedule", {"due_at": "tomorrow"}),
        ("reschedule", {"due_at": "9999-12-31T23:59"}),  # not any more in UTC
        ("move", {"priority": "101"}),
        ("move", {"priority": "1.5"}),
        ("move", {"priority": "1.000"}),
        ("move", {"queue": ""}),
        ("move", {"queue": "q" * 101}),
        ("move", {"queue": "a\0b"}),
        ("move", {"priority": "0", "queue": "default"}),
    ],
)
def test_invalid_form_input_shows_a_message_and_changes_nothing(operator, verb, form):
    job = ready_job()
    before = snapshot_database()

    [message] = page_messages(press_button(operator, verb, job, **form))

    assert message
    assert snapshot_database() == before


@pytest.mark.parametrize("year", ["0026", "2025"])
def test_reschedule_refuses_a_past_time_and_shows_how_it_was_parsed(operator, year):
    job = ready_job(due_at=LATER)

    [message] = page_messages(press_button(operator, "reschedule", job, due_at=f"{year}-12-31T10:30"))

    assert f"That is {year}-12-31 10:30:00" in message
    assert job_row(job).due_at == LATER


@pytest.mark.parametrize("language", ["en", "de", "ar"])
@pytest.mark.parametrize(
    ("verb", "field", "label", "typed"),
    [
        ("reschedule", "due_at", "Due", "<b>100%"),
        ("move", "priority", "Priority", "1,5"),
        ("move", "queue", "Queue", ""),
    ],
)
def test_an_error_names_field_and_value_and_an_example_that_works(
    operator, settings, language, verb, field, label, typed
):
    settings.LANGUAGE_CODE = language
    job = ready_job(queue="bulk")

    page = press_button(operator, verb, job, **{field: typed})

    [message] = page_messages(page)
    assert message.startswith(f"{label} cannot be {typed!r}.")
    assert "<b>100%" not in page.content.decode()
    press_button(operator, verb, job, **{field: message.rpartition("For example: ")[2]})
    assert Action.objects.count() == 1


def test_changing_priority_keeps_a_concurrent_queue_change(operator):
    job = ready_job(queue="mail")
    Job.objects.filter(pk=job.pk).update(queue="bulk")

    press_button(operator, "move", job, priority="7", queue="mail", shown_priority="0", shown_queue="mail")

    assert (job_row(job).priority, job_row(job).queue) == (7, "bulk")


def test_only_what_was_changed_is_recorded(operator):
    job = ready_job()

    press_button(operator, "move", job, priority="0")

    assert Action.objects.values_list("result", "queue").get() == ("changed", "mail")


def test_times_are_typed_in_the_project_s_zone(operator):
    job = ready_job(due_at=datetime(2130, 7, 1, 10, 0, tzinfo=UTC))

    for use_tz in (True, False):
        with override_settings(USE_TZ=use_tz, TIME_ZONE="Europe/Berlin"):
            page = operator.get(admin_url("job", "change", job.pk)).content.decode()
            assert 'value="2130-07-01T12:00:00"' in page
            assert "Europe/Berlin" in page or "CET" in page
            press_button(operator, "reschedule", job, due_at="2130-07-01T12:00:00")
        assert job_row(job).due_at == datetime(2130, 7, 1, 10, 0, tzinfo=UTC)


def test_requeue_may_keep_the_failures(superuser):
    for form, failures in (({}, 0), ({"keep_failures": "on"}, 2)):
        job = ready_job(state=JobState.DEAD_LETTERED, failures=2)
        superuser.post(admin_url("job", "requeue", job.pk), form)
        assert (job_row(job).state, job_row(job).failures) == (JobState.READY, failures)


# Who may.


def operation_requests(job):
    for verb, form in FORMS.items():
        yield admin_url("job", verb, job.pk), form
    for verb in ("pause", "resume"):
        yield admin_url("pause", verb), {"kind": "queue", "target": "mail"}
    for verb in ("cancel", "requeue"):
        yield admin_url("job", f"matching_{verb}"), {}


@pytest.mark.parametrize("name", ["viewer", "staff_without_permissions"])
def test_operations_are_hidden_and_forbidden_without_permission(request, name):
    client = request.getfixturevalue(name)
    job = ready_job()
    before = snapshot_database()

    for address, form in operation_requests(job):
        assert client.get(address).status_code == 403, address
        assert client.post(address, form).status_code == 403, address
    for page in (admin_url("job", "change", job.pk), admin_url("job", "changelist")):
        shown = client.get(page).content.decode()
        assert not re.search("Reschedule|Run now|Cancel all|Requeue all", shown)

    assert snapshot_database() == before


def test_the_page_of_queues_has_a_permission_of_its_own(viewer, operator):
    pause.pause(Pause.Kind.QUEUE, "mail", using="default")
    pk = Pause.objects.get().pk
    seer = staff_client("seer", "view_pause")

    assert viewer.get(admin_url("pause", "changelist")).status_code == 403
    page = seer.get(admin_url("pause", "changelist")).content.decode()
    assert "<button" not in page.partition("content-main")[2]
    assert seer.post(admin_url("pause", "resume"), {"target": "mail"}).status_code == 403
    for client in (seer, operator):
        for address in (admin_url("pause", "add"), admin_url("pause", "delete", pk)):
            assert client.get(address).status_code == 403
        assert client.post(admin_url("pause", "change", pk), {"target": "x"}).status_code == 403
        assert client.get(admin_url("pause", "change", pk)).url == admin_url("pause", "changelist")
    assert viewer.get(admin_url("pause", "change", pk)).status_code == 403
    assert Pause.objects.get().target == "mail"


def test_operations_are_forbidden_without_view_permission(db):
    client = staff_client("blind", "operate_job", "cancel_job", "requeue_job")
    job = ready_job()
    before = snapshot_database()

    for address, form in operation_requests(job):
        assert client.post(address, form).status_code == 403, address

    assert snapshot_database() == before


def test_operations_need_a_login_and_a_csrf_token(superuser):
    from django.contrib.auth.models import User

    job = ready_job()
    before = snapshot_database()
    forger = Client(enforce_csrf_checks=True)
    forger.force_login(User.objects.get(username="root"))
    before = snapshot_database()

    for address, form in operation_requests(job):
        assert Client().post(address, form).url.startswith("/admin/login/")
        assert forger.post(address, form).status_code == 403, address

    assert snapshot_database() == before


def test_get_request_to_an_operation_url_changes_nothing(superuser):
    job = ready_job()
    before = snapshot_database()

    for address, _ in operation_requests(job):
        assert superuser.get(address).status_code in (200, 302), address

    assert snapshot_database() == before


# Queues.


def test_pause_and_resume_say_what_they_did(operator):
    calls = [
        ("pause", "queue", "mail", "The queue mail is paused."),
        ("pause", "queue", "mail", "Nothing was changed: The queue mail was already paused."),
        ("pause", "name", "shop.send", "The job name shop.send is paused."),
        ("resume", "queue", "mail", "The queue mail is no longer paused."),
        ("resume", "queue", "mail", "Nothing was changed: The queue mail was not paused."),
        ("pause", "queue", "", "Queue cannot be ''."),
        ("pause", "name", "n" * 256, "Job name cannot be"),
    ]
    for verb, kind, target, said in calls:
        response = operator.post(admin_url("pause", verb), {"kind": kind, "target": target}, follow=True)
        assert any(message.startswith(said) for message in page_messages(response)), page_messages(response)
        assert response.redirect_chain == [(admin_url("pause", "changelist"), 302)]

    page = response.content.decode()
    assert "shop.send" in page
    assert re.search(r"by operator \(id \d+\)", page)
    assert Action.objects.count() == 5
    listed = operator.get(admin_url("action", "changelist")).content.decode()
    assert "shop.send" in listed
    assert "already paused" in listed


def test_typed_names_are_stripped_but_existing_queue_names_are_kept_exactly(operator):
    """Whoever pastes "mail " means the queue mail; the buttons beside a queue mean its very name."""
    page = operator.get(admin_url("pause", "changelist")).content.decode()
    assert re.findall(r'<input type="text"[^>]* name="(\w+)"', page) == ["typed", "typed"]

    ready_job(name="shop.send")
    operator.post(admin_url("pause", "pause"), {"kind": "queue", "typed": "mail "})
    operator.post(admin_url("pause", "pause"), {"kind": "name", "typed": " shop.send\t"})
    operator.post(admin_url("pause", "pause"), {"kind": "queue", "target": "bulk "})
    moved, left = ready_job(), ready_job(queue="bulk ")
    press_button(operator, "move", moved, queue=" mail ")
    press_button(operator, "move", left, queue="bulk ", shown_queue="bulk ")

    assert set(Pause.objects.values_list("target", flat=True)) == {"mail", "shop.send", "bulk "}
    assert (job_row(moved).queue, job_row(left).queue) == ("mail", "bulk ")


def test_queue_names_are_html_escaped(operator):
    markup = "<script>alert(1)</script>"
    ready_job(queue=markup)
    pause.pause(Pause.Kind.QUEUE, markup, actor=markup, using="default")
    pause.pause(Pause.Kind.NAME, markup, using="default")

    response = operator.post(admin_url("pause", "pause"), {"kind": "queue", "target": markup}, follow=True)

    assert markup not in response.content.decode()


@pytest.mark.django_db(databases=["default", "other"])
def test_pause_and_cancel_all_work_on_another_database_in_arabic(superuser):
    ready_job(using="other", queue="mail")
    with override_settings(BACKWAVE={"DATABASE": "other"}, LANGUAGE_CODE="ar"):
        superuser.post(admin_url("pause", "pause"), {"kind": "queue", "target": "mail"})
        page = superuser.get(admin_url("pause", "changelist"))
        assert 'waits=due&amp;queue=mail">1<' in page.text
        confirm_all(superuser, admin_url("job", "matching_cancel") + "?queue=mail")
    assert Pause.objects.using("other").count() == 1
    assert Job.objects.using("other").get().state == JobState.CANCELLED


# All that match.


@pytest.fixture
def small_bulk_batches(monkeypatch):
    monkeypatch.setattr(bulk, "BATCH_SIZE", 2)
    monkeypatch.setattr(pages, "MAX_BATCHES", 2)


def bulk_action_links(client, query=""):
    return dict(client.get(admin_url("job", "changelist") + query).context["matching_links"])


def test_list_offers_only_bulk_operations_that_apply_to_its_filters(superuser, canceller):
    ready_job()
    cancel, requeue = admin_url("job", "matching_cancel"), admin_url("job", "matching_requeue")

    assert bulk_action_links(superuser, "?queue=mail") == {
        "Cancel all…": f"{cancel}?queue=mail",
        "Requeue all…": f"{requeue}?queue=mail",
        "Discard all…": f"{admin_url('job', 'matching_discard')}?queue=mail",
    }
    assert list(bulk_action_links(superuser, "?state=ready")) == ["Cancel all…"]
    assert list(bulk_action_links(superuser, "?state=dead-lettered&name=x")) == [
        "Requeue all…",
        "Discard all…",
    ]
    assert list(bulk_action_links(superuser, "?state=cancelled")) == ["Requeue all…"]
    assert list(bulk_action_links(superuser, "?waits=held")) == ["Cancel all…"]
    assert list(bulk_action_links(superuser, "?state=succeeded")) == []
    assert list(bulk_action_links(canceller)) == ["Cancel all…", "Discard all…"]
    assert bulk_action_links(superuser, "?q=0190a0a0-0000-7000-8000-000000000000") == {}


def test_cancel_all_confirmation_shows_the_count_and_cancels_nothing(superuser, monkeypatch):
    for _ in range(3):
        ready_job(queue="mail")
    ready_job(queue="other"), ready_job(queue="mail", state=JobState.SUCCEEDED)

    page = superuser.get(admin_url("job", "matching_cancel") + "?queue=mail&name=send").content.decode()
    assert "<strong>3 jobs</strong>" in page
    assert "Name contains" in page
    assert "No filter is set" in superuser.get(admin_url("job", "matching_cancel")).content.decode()
    monkeypatch.setattr(bulk, "BATCH_SIZE", 2)
    monkeypatch.setattr(pages, "MAX_BATCHES", 1)
    page = superuser.get(admin_url("job", "matching_cancel") + "?queue=mail").content.decode()
    assert "<strong>2 jobs</strong>" in page
    assert "More may match" in page
    assert Job.objects.filter(state=JobState.CANCELLED).count() == 0


@pytest.mark.usefixtures("small_bulk_batches")
def test_cancel_all_continues_over_several_requests_until_done(superuser):
    for _ in range(9):
        ready_job(queue="mail")
    other = ready_job(queue="other")
    address = admin_url("job", "matching_cancel") + "?queue=mail"

    first = confirm_all(superuser, address)
    assert first.status_code == 200
    assert "4 cancelled" in first.content.decode()
    assert "<strong>4 jobs</strong>" in first.content.decode()
    second = superuser.post(address, form_data(first))
    assert form_data(second)["CANCELLED"] == "8"
    last = superuser.post(address, form_data(second), follow=True)

    assert page_messages(last) == ["9 cancelled"]
    assert last.redirect_chain == [(admin_url("job", "changelist") + "?queue=mail", 302)]
    assert job_row(other).state == JobState.READY
    assert Action.objects.filter(verb="cancel").count() == LogEntry.objects.count() == 9


@pytest.mark.usefixtures("small_bulk_batches")
def test_cancel_all_keeps_its_running_count_with_use_thousand_separator(superuser):
    for _ in range(9):
        ready_job(queue="mail")
    address = admin_url("job", "matching_cancel")

    with override_settings(USE_THOUSAND_SEPARATOR=True):
        first = confirm_all(superuser, address, {"CANCELLED": "1000"})
        second = superuser.post(address, form_data(first))

    assert form_data(second)["CANCELLED"] == "1008"


@pytest.mark.usefixtures("small_bulk_batches")
def test_requeue_all_applies_keep_failures_in_every_request(superuser):
    for age in range(5):
        ready_job(state=JobState.DEAD_LETTERED, failures=2, finished_at=now_plus(-age))
    address = admin_url("job", "matching_requeue")

    first = confirm_all(superuser, address, {"keep_failures": "on"})
    assert 'name="keep_failures" checked' in first.text
    superuser.post(address, form_data(first) | {"keep_failures": "on"})

    assert set(Job.objects.values_list("state", "failures")) == {(JobState.READY, 2)}


def test_cancel_all_skips_jobs_enqueued_after_the_confirmation_page(superuser):
    shown = ready_job(queue="mail", id=new_id())
    page = superuser.get(admin_url("job", "matching_cancel") + "?queue=mail")
    later = ready_job(queue="mail", id=new_id())

    superuser.post(admin_url("job", "matching_cancel") + "?queue=mail", form_data(page))

    assert (job_row(shown).state, job_row(later).state) == (JobState.CANCELLED, JobState.READY)


class SingleTenantJobAdmin(JobAdmin):
    """What a project may make of the list: each user sees some jobs, and only some may cancel."""

    def get_queryset(self, request):
        return super().get_queryset(request).filter(name="mine")

    def has_cancel_permission(self, request):
        return "refused" not in request.GET


def test_cancel_all_affects_only_jobs_that_the_user_may_see(superuser, rf):
    mine, other = ready_job(name="mine"), ready_job(name="other")
    request = rf.post("/", form_data(superuser.get(admin_url("job", "matching_cancel"))))
    request.user = User.objects.get(username="root")
    request.session, request._messages = {}, CookieStorage(request)
    admin = SingleTenantJobAdmin(Job, site)

    pages.bulk_operation_view(request, admin, CANCEL)

    assert (job_row(mine).state, job_row(other).state) == (JobState.CANCELLED, JobState.READY)
    request.GET = {"refused": ""}
    with pytest.raises(PermissionDenied):
        pages.bulk_operation_view(request, admin, CANCEL)


def test_cancel_all_without_matching_jobs_says_nothing_matched(superuser):
    assert page_messages(confirm_all(superuser, admin_url("job", "matching_cancel"), follow=True)) == [
        "Nothing matched."
    ]


@pytest.mark.parametrize(
    "query", ["?payload__contains=s", "?q=1", "?state=nonsense", "?queue=a%00b", "?priority=0"]
)
def test_cancel_all_returns_400_for_unsupported_filters(superuser, query):
    job = ready_job()

    assert superuser.get(admin_url("job", "matching_cancel") + query).status_code == 400
    assert superuser.post(admin_url("job", "matching_cancel") + query).status_code == 400
    assert job_row(job).state == JobState.READY


@pytest.mark.parametrize(
    "form", [{"rest": "nonsense"}, {"counted": "AAAA"}, {"counted": "ä"}, {"CANCELLED": "x"}]
)
def test_cancel_all_returns_400_for_invalid_form_data(superuser, form):
    assert superuser.post(admin_url("job", "matching_cancel"), form).status_code == 400


@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("small_bulk_batches")
def test_cancel_all_commits_each_batch_even_with_atomic_requests(monkeypatch):
    superuser = staff_client("root", superuser=True)
    for _ in range(3):
        ready_job(queue="mail")
    steps = []

    def second_fails(*args, **options):
        steps.append(1)
        if len(steps) == 2:
            raise ZeroDivisionError
        return cancel_step(*args, **options)

    cancel_step = actions.record_actions
    monkeypatch.setattr(actions, "record_actions", second_fails)
    settings = connections["default"].settings_dict
    try:
        settings["ATOMIC_REQUESTS"] = True
        with pytest.raises(ZeroDivisionError):
            confirm_all(superuser, admin_url("job", "matching_cancel"))
    finally:
        settings["ATOMIC_REQUESTS"] = False

    assert Job.objects.filter(state=JobState.CANCELLED).count() == Action.objects.count() == 2
