"""Cancel and requeue from the admin: who may, what is said, what is written."""

from __future__ import annotations

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.db import connections
from django.test import Client, override_settings

from django_backwave.admin import JobAdmin
from django_backwave.base.ids import new_id
from django_backwave.core.states import TERMINAL, JobState
from django_backwave.models import Action, Job
from tests.admin.conftest import VIEW_PERMISSIONS, admin_url, page_messages, staff_client
from tests.support.factories import (
    claimed_job,
    job_row,
    make_report,
    ready_job,
    settle_reports,
    snapshot_tables,
)

pytestmark = pytest.mark.django_db


def run(client, action, *job_ids, query="", **data):
    """Run an admin action on these rows, and return the page that it leads to."""
    selected = [str(job_id) for job_id in job_ids]
    post = {"action": f"{action}_selected", "_selected_action": selected, "index": 0, **data}
    return client.post(admin_url("job", "changelist") + query, post, follow=True)


def press_button(client, verb, job_id):
    return client.post(admin_url("job", verb, job_id), follow=True)


def offered_action_names(client):
    form = client.get(admin_url("job", "changelist")).context["action_form"]
    return [] if form is None else [name for name, _ in form.fields["action"].choices if name]


def admin_log_entries():
    return [(entry.object_id, entry.change_message) for entry in LogEntry.objects.order_by("pk")]


def recorded_actions():
    return [
        (action.verb, action.job_id, action.actor, action.result) for action in Action.objects.order_by("pk")
    ]


def actor_label(name):
    return f"{name} (id {User.objects.get(username=name).pk})"


def test_cancel_selected_reports_a_count_for_each_result(superuser):
    pending = [ready_job() for _ in range(2)] + [ready_job(state=JobState.WAITING)]
    running = claimed_job()
    ended = [ready_job(state=state) for state in (JobState.SUCCEEDED, JobState.DEAD_LETTERED)]

    response = run(superuser, "cancel", *(job.pk for job in [*pending, *ended]), running.job_id)

    assert page_messages(response) == ["3 cancelled, 1 asked to stop, 2 already finished"]
    assert {job_row(job).state for job in pending} == {JobState.CANCELLED}
    assert job_row(running).cancel_requested_at is not None
    assert job_row(running).state == JobState.RUNNING
    who = actor_label("root")
    assert set(recorded_actions()) == {
        *(("cancel", job.pk, who, "cancelled") for job in pending),
        ("cancel", running.job_id, who, "asked to stop"),
    }
    assert set(admin_log_entries()) == {
        *((str(job.pk), "Cancelled.") for job in pending),
        (str(running.job_id), "Asked to stop."),
    }


def test_requeue_selected_reports_a_count_for_each_result(superuser):
    jobs = {state: ready_job(state=state) for state in TERMINAL}

    response = run(superuser, "requeue", *(job.pk for job in jobs.values()), new_id())

    assert page_messages(response) == ["3 requeued, 1 cannot be requeued, 1 not found"]
    assert job_row(jobs[JobState.SUCCEEDED]).state == JobState.SUCCEEDED
    assert job_row(jobs[JobState.DEAD_LETTERED]).state == JobState.READY
    assert {verb for verb, *_ in recorded_actions()} == {"requeue"}
    assert [message for _, message in admin_log_entries()] == ["Requeued."] * 3


@pytest.mark.parametrize(
    ("verb", "state", "said"),
    [
        ("cancel", JobState.READY, "The job was cancelled. It had not started and will not run."),
        ("cancel", JobState.RUNNING, "The job is running and was asked to stop."),
        ("cancel", JobState.SUCCEEDED, "Nothing was changed: the job had already finished."),
        ("requeue", JobState.DEAD_LETTERED, "The job was requeued."),
        ("requeue", JobState.READY, "Nothing was changed: only dead-lettered, quarantined and cancelled"),
    ],
)
def test_job_button_reports_its_result_and_logs_only_changes(superuser, verb, state, said):
    job_id = claimed_job().job_id if state is JobState.RUNNING else ready_job(state=state).pk

    response = press_button(superuser, verb, job_id)

    [message] = page_messages(response)
    assert message.startswith(said)
    assert response.redirect_chain == [(admin_url("job", "change", job_id), 302)]
    changed = not said.startswith("Nothing")
    assert bool(recorded_actions()) is bool(admin_log_entries()) is changed
    if changed:
        assert actor_label("root") in response.content.decode()


def test_a_cancelled_running_job_ends_cancelled(superuser):
    job = claimed_job()
    press_button(superuser, "cancel", job.job_id)

    from tests.support.factories import FAILED

    settle_reports(make_report(job, FAILED))

    assert job_row(job).state == JobState.CANCELLED


@pytest.mark.parametrize(
    ("state", "buttons"),
    [
        (JobState.READY, (True, False)),
        (JobState.WAITING, (True, False)),
        (JobState.SUCCEEDED, (False, False)),
        (JobState.CANCELLED, (False, True)),
        (JobState.DEAD_LETTERED, (False, True)),
    ],
)
def test_cancel_and_requeue_buttons_depend_on_the_job_state(superuser, state, buttons):
    page = superuser.get(admin_url("job", "change", ready_job(state=state).pk)).content.decode()

    assert ("Cancel job" in page, "Requeue job" in page) == buttons


def test_no_second_cancel_is_offered(superuser):
    job = claimed_job()
    page = press_button(superuser, "cancel", job.job_id).content.decode()

    assert "asked to stop" in page
    assert "Cancel job" not in page


def test_each_operation_has_its_own_permission(viewer, canceller):
    requeuer = staff_client("requeuer", *VIEW_PERMISSIONS, "requeue_job")
    live, dead = ready_job(), ready_job(state=JobState.DEAD_LETTERED)

    assert [offered_action_names(client) for client in (viewer, canceller, requeuer)] == [
        [],
        ["cancel_selected", "discard_selected"],
        ["requeue_selected", "run_again_selected"],
    ]
    for client, may in ((viewer, ()), (canceller, ("cancel",)), (requeuer, ("requeue",))):
        for verb, job in (("cancel", live), ("requeue", dead)):
            page = client.get(admin_url("job", "change", job.pk)).content.decode()
            assert (admin_url("job", verb, job.pk) in page) is (verb in may)
            if verb not in may:
                before = snapshot_tables()
                assert client.post(admin_url("job", verb, job.pk)).status_code == 403
                run(client, verb, job.pk)
                assert snapshot_tables() == before
    assert (recorded_actions(), admin_log_entries()) == ([], [])

    assert page_messages(run(canceller, "cancel", live.pk)) == ["1 cancelled"]
    assert page_messages(run(requeuer, "requeue", dead.pk)) == ["1 requeued"]


def test_cancel_is_forbidden_without_view_permission(db):
    client = staff_client("blind", "cancel_job")
    job = ready_job()

    assert client.post(admin_url("job", "cancel", job.pk)).status_code == 403
    assert job_row(job).state == JobState.READY


def test_an_operation_on_a_job_that_one_may_not_view_is_refused(superuser, monkeypatch):
    mine, other = ready_job(name="mine"), ready_job(name="other")
    monkeypatch.setattr(JobAdmin, "has_view_permission", lambda _self, _request, job=None: job != other)

    assert superuser.post(admin_url("job", "cancel", mine.pk)).status_code == 302
    assert superuser.post(admin_url("job", "cancel", other.pk)).status_code == 403
    assert (job_row(mine).state, job_row(other).state) == (JobState.CANCELLED, JobState.READY)


@pytest.mark.parametrize("verb", ["cancel", "requeue"])
def test_get_request_to_a_button_url_redirects_and_changes_nothing(superuser, verb):
    """After a new login the browser follows the button's address with a GET."""
    job = ready_job(state=JobState.DEAD_LETTERED if verb == "requeue" else JobState.READY)
    before = snapshot_tables()

    response = superuser.get(admin_url("job", verb, job.pk))

    assert (response.status_code, response.url) == (302, admin_url("job", "change", job.pk))
    assert snapshot_tables() == before


def test_a_forged_post_is_refused(superuser):
    job = ready_job()
    client = Client(enforce_csrf_checks=True)
    client.force_login(User.objects.get(username="root"))

    assert client.post(admin_url("job", "cancel", job.pk)).status_code == 403
    assert job_row(job).state == JobState.READY


def test_select_across_affects_only_the_ticked_rows(superuser):
    ticked, other = ready_job(), ready_job()

    response = run(superuser, "cancel", ticked.pk, select_across=1)

    assert page_messages(response) == ["1 cancelled"]
    assert page_messages(run(superuser, "cancel", select_across=1))[0].startswith("Items must be selected")
    assert job_row(other).state == JobState.READY


def test_cancel_selected_includes_a_job_that_no_longer_matches_the_filter(superuser):
    """The list was filtered by a state which the job has left since."""
    job = claimed_job()

    response = run(superuser, "cancel", job.job_id, query="?state=ready")

    assert page_messages(response) == ["1 asked to stop"]


def test_malformed_job_id_returns_400_and_unknown_id_redirects(superuser):
    assert run(superuser, "cancel", "nonsense").status_code == 400
    assert press_button(superuser, "cancel", new_id()).redirect_chain[0][0] == "/admin/"


def test_job_button_preserves_changelist_filters(superuser):
    job = ready_job()
    query = "?_changelist_filters=state%3Dready"

    page = superuser.get(admin_url("job", "change", job.pk) + query).content.decode()
    response = superuser.post(admin_url("job", "cancel", job.pk) + query)

    assert f'action="{admin_url("job", "cancel", job.pk)}{query}"' in page
    assert response.url == admin_url("job", "change", job.pk) + query


def test_cancel_appears_in_the_admin_history(superuser):
    job = ready_job()
    press_button(superuser, "cancel", job.pk)

    page = superuser.get(admin_url("job", "history", job.pk)).content.decode()

    assert "Cancelled." in page
    assert "root" in page


@pytest.mark.django_db(transaction=True)
def test_cancel_and_requeue_work_with_atomic_requests():
    superuser = staff_client("root", superuser=True)
    live, running, dead = ready_job(), claimed_job(), ready_job(state=JobState.DEAD_LETTERED)
    settings = connections["default"].settings_dict

    try:
        settings["ATOMIC_REQUESTS"] = True
        assert page_messages(run(superuser, "cancel", live.pk, running.job_id)) == [
            "1 cancelled, 1 asked to stop"
        ]
        press_button(superuser, "requeue", dead.pk)
        for model in ("job", "lease", "worker", "action"):
            assert superuser.get(admin_url(model, "changelist")).status_code == 200
    finally:
        settings["ATOMIC_REQUESTS"] = False

    assert [job_row(job).state for job in (live, running, dead)] == [4, 2, 1]
    assert len(recorded_actions()) == len(admin_log_entries()) == 3


@pytest.mark.django_db(databases=["default", "other"])
def test_cancel_and_requeue_use_the_configured_database(superuser):
    job = ready_job(using="other")

    with override_settings(BACKWAVE={"DATABASE": "other"}):
        response = press_button(superuser, "cancel", job.pk)
        assert page_messages(response)[0].startswith("The job was cancelled.")
        assert page_messages(run(superuser, "requeue", job.pk)) == ["1 requeued"]

    assert job_row(job, using="other").state == JobState.READY
    assert Action.objects.using("other").count() == 2
    assert not Action.objects.using("default").exists()
    assert not Job.objects.using("default").exists()
    assert [message for _, message in admin_log_entries()] == ["Cancelled.", "Requeued."]
