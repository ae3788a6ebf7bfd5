"""One click is one action, however often a browser sends it."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from copy import deepcopy
from datetime import UTC, datetime
from threading import Barrier, Event

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.admin.utils import quote
from django.contrib.messages import SUCCESS, WARNING
from django.db import OperationalError, connection, connections
from django.test import Client

from django_backwave import schedules
from django_backwave.admin.common import clicks
from django_backwave.compat import task_enqueued
from django_backwave.core.states import JobState
from django_backwave.models import Action, Job, Operation, Schedule
from django_backwave.store import clicks as click_store
from django_backwave.store.maintenance.retention import prune_enqueue_records
from django_backwave.testing import run_jobs
from tests.admin import form_handlers
from tests.admin.conftest import admin_url, job_with_secrets, page_messages
from tests.admin.forms import form_on_page, previewed_form_data
from tests.features.schedules.handlers import tick
from tests.store.limits.handlers import push
from tests.store.limits.support import enqueue_for_tenants, start_jobs
from tests.support.processes import WAIT_TIMEOUT

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

ENQUEUED = "The job of the schedule report is enqueued."
JOBS = admin_url("job", "changelist")


def report_url(page):
    return admin_url("schedule", page, quote("stored:report"))


def schedule_button(client, verb):
    schedules.put("report", tick, "@daily")
    return report_url(verb), form_on_page(client.get(report_url("change")), report_url(verb))


def page_token(client):
    return {"csrfmiddlewaretoken": str(client.get(JOBS).context["csrf_token"])}


def same_browser(client):
    """Return a client with a copy of the cookies. What its responses set is lost, as after a double click."""
    other = Client()
    other.cookies = deepcopy(client.cookies)
    return other


def work_quickly():
    """End every waiting job as it has ended before, or else as a success."""
    Job.objects.filter(state=JobState.READY, attempt__gt=0).update(state=JobState.DEAD_LETTERED)
    run_jobs()


def finished_keyed_job():
    job_id = form_handlers.keyed.enqueue(7).id
    run_jobs()
    return job_id


def job_button(verb, make_job, **fields):
    return lambda client: (admin_url("job", verb, make_job()), page_token(client) | fields)


def list_action(verb, make_job, **fields):
    return lambda client: (
        JOBS,
        page_token(client) | {"action": f"{verb}_selected", "_selected_action": make_job(), **fields},
    )


def page_form(address, prepare=lambda: None, **fields):
    def fill_in(client):
        prepare()
        return address, form_on_page(client.get(address)) | fields

    return fill_in


def dead_letter():
    return job_with_secrets("dead").pk


def delayed_job():
    return tick.using(run_after=datetime(2030, 1, 1, tzinfo=UTC)).enqueue().id


def add_schedule_form(client):
    address = admin_url("schedule", "add")
    typed = {"name": "new", "job": "tick", "when": "@daily", "tz": "UTC", "catch_up": "1"}
    return address, previewed_form_data(client, address, page_token(client) | typed)


STARTING_WORK = {
    "run a schedule now": lambda client: schedule_button(client, "run_now"),
    "enqueue": page_form(
        f"{admin_url('job', 'enqueue')}?job=tests.admin.form_handlers.keyed", arg_order_id=7
    ),
    "requeue": job_button("requeue", dead_letter),
    "requeue selected": list_action("requeue", dead_letter),
    "requeue all": page_form(admin_url("job", "matching_requeue"), dead_letter),
    "run again": job_button("run_again", finished_keyed_job),
    "run selected again": list_action("run_again", finished_keyed_job, confirmed="yes"),
    "run a job now": job_button("run_now", delayed_job),
}
BUTTONS = STARTING_WORK | {
    "cancel": job_button("cancel", delayed_job),
    "cancel selected": list_action("cancel", delayed_job),
    "cancel all": page_form(admin_url("job", "matching_cancel"), delayed_job),
    "discard": job_button("discard", dead_letter),
    "reschedule": job_button("reschedule", delayed_job, due_at="2031-01-01T00:00"),
    "move": job_button("move", delayed_job, priority="5", queue="default"),
    "pause a queue": lambda client: (admin_url("pause", "pause"), page_token(client) | {"target": "default"}),
    "pause a schedule": lambda client: schedule_button(client, "pause"),
    "add a schedule": add_schedule_form,
    "delete a schedule": page_form(report_url("delete"), lambda: schedules.put("report", tick, "@daily")),
    "save a limit": page_form(
        admin_url("limit", "change", "crm"), lambda: (enqueue_for_tenants(push, "a"), start_jobs()), at_once=1
    ),
}


def levels_and_texts(response):
    return [(each.level, each.message, type(each.message)) for each in response.context["messages"]]


@pytest.mark.parametrize("button", BUTTONS)
@pytest.mark.parametrize("first_response", ["dropped", "received"])
def test_double_click_acts_once_and_shows_the_first_answer(superuser, button, first_response):
    address, form = BUTTONS[button](superuser)
    client = same_browser(superuser) if first_response == "dropped" else superuser
    first = client.post(address, form)
    expected = levels_and_texts(same_browser(client).get(first.url))
    actions = Action.objects.count()
    if button in STARTING_WORK:
        work_quickly()

    second = superuser.post(address, form, follow=True)

    assert SUCCESS in [level for level, *_ in expected]
    assert levels_and_texts(second) == expected
    assert second.redirect_chain[0][0] == first.url
    assert Action.objects.count() == actions


@pytest.mark.parametrize("button", STARTING_WORK)
def test_old_page_starts_no_work_again_and_says_so(superuser, clock, button):
    address, form = STARTING_WORK[button](superuser)
    answer = page_messages(superuser.post(address, form, follow=True))[0]
    actions = Action.objects.count()
    work_quickly()
    clock.advance(seconds=60)

    [message] = superuser.post(address, form, follow=True).context["messages"]

    assert message.level == WARNING
    assert message.message.startswith("This form had been sent before, and has not acted again.")
    assert answer in message.message
    assert Action.objects.count() == actions


def test_click_on_a_reloaded_page_makes_another_job(superuser):
    for _ in range(2):
        assert page_messages(superuser.post(*schedule_button(superuser, "run_now"), follow=True)) == [
            ENQUEUED
        ]
        run_jobs()

    assert Job.objects.count() == 2


@pytest.mark.parametrize("token", ["none", "cookie"])
def test_script_without_a_pages_token_acts_each_time(superuser, token):
    address, _ = schedule_button(superuser, "run_now")
    form = {"csrfmiddlewaretoken": superuser.cookies["csrftoken"].value} if token == "cookie" else {}

    for _ in range(2):
        superuser.post(address, form)
        run_jobs()

    assert Job.objects.count() == 2


def test_pause_acts_again_after_resume_and_back(superuser):
    pause = schedule_button(superuser, "pause")
    superuser.post(*pause, follow=True)
    schedules.resume("report")

    same_browser(superuser).post(*pause)
    shown = page_messages(superuser.post(*pause, follow=True))

    assert Schedule.objects.get().paused_at
    assert shown == ["The schedule report is paused. Its existing jobs are not affected."]


def test_refused_click_is_shown_once_and_may_be_sent_again(superuser):
    button = schedule_button(superuser, "run_now")
    schedules.run_now("report")
    superuser.post(*button)

    [refusal] = page_messages(superuser.post(*button, follow=True))
    run_jobs()

    assert "made no new job" in refusal
    assert page_messages(superuser.post(*button, follow=True)) == [ENQUEUED]
    assert Job.objects.count() == 2


def raise_error(*args, **options):
    raise OperationalError("the server has gone away")


def test_failed_click_may_be_sent_again(superuser, monkeypatch):
    button = schedule_button(superuser, "run_now")
    with monkeypatch.context() as patch, pytest.raises(OperationalError):
        patch.setattr(schedules, "run_now", raise_error)
        superuser.post(*button)

    assert page_messages(superuser.post(*button, follow=True)) == [ENQUEUED]


def test_click_that_failed_after_its_change_does_not_act_again(superuser, monkeypatch):
    button = STARTING_WORK["requeue"](superuser)
    with monkeypatch.context() as patch, pytest.raises(OperationalError):
        patch.setattr(type(LogEntry.objects), "log_actions", raise_error)
        superuser.post(*button)
    work_quickly()

    shown = page_messages(superuser.post(*button, follow=True))

    assert shown == ["This form had been sent before, and has not acted again."]
    assert Action.objects.filter(verb="requeue").count() == 1


@pytest.mark.django_db(transaction=True)
def test_click_whose_answer_was_never_stored_does_not_act_again(superuser, clock, monkeypatch):
    button = schedule_button(superuser, "run_now")
    monkeypatch.setattr(click_store, "finish", raise_error)
    assert page_messages(superuser.post(*button, follow=True)) == [ENQUEUED]
    run_jobs()
    clock.advance(seconds=clicks.MAX_WAIT_SECONDS + 1)

    [message] = page_messages(superuser.post(*button, follow=True))

    assert "still running or was interrupted" in message
    assert Job.objects.count() == 1


def test_visitor_who_is_not_logged_in_stores_nothing(superuser, monkeypatch):
    monkeypatch.setattr(click_store, "begin", raise_error)

    assert "/login/" in Client().post(*schedule_button(superuser, "run_now")).url


def test_clicks_are_pruned_after_a_day(superuser, clock):
    superuser.post(*schedule_button(superuser, "run_now"))
    assert Operation.objects.exists()
    clock.advance(days=1, seconds=1)

    prune_enqueue_records(using="default")

    assert not Operation.objects.exists()


def post_in_thread(client, address, form):
    try:
        return page_messages(client.post(address, form, follow=True))
    finally:
        connections.close_all()


@contextmanager
def after_each_enqueue(receiver):
    task_enqueued.connect(receiver)
    try:
        yield
    finally:
        task_enqueued.disconnect(receiver)


@pytest.mark.django_db(transaction=True)
def test_second_request_waits_for_the_answer_of_the_first(superuser, monkeypatch):
    button, is_waiting, second = schedule_button(superuser, "run_now"), Event(), []
    begin = click_store.begin

    def begin_and_report(*args, **options):
        if earlier := begin(*args, **options):
            is_waiting.set()
        return earlier

    def finish_job_and_click_again(**_):
        Job.objects.update(state=JobState.SUCCEEDED)
        second.append(pool.submit(post_in_thread, same_browser(superuser), *button))
        assert is_waiting.wait(WAIT_TIMEOUT)

    monkeypatch.setattr(click_store, "begin", begin_and_report)
    monkeypatch.setattr(clicks, "MAX_WAIT_SECONDS", WAIT_TIMEOUT)
    with ThreadPoolExecutor(1) as pool, after_each_enqueue(finish_job_and_click_again):
        same_browser(superuser).post(*button)

    assert second[0].result() == [ENQUEUED]
    assert Job.objects.count() == 1


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("atomic_requests", [False, True])
@pytest.mark.parametrize("button", ["run a schedule now", "requeue all", "cancel selected", "run again"])
def test_simultaneous_requests_act_once_and_show_the_same_answer(
    superuser, monkeypatch, atomic_requests, button
):
    address, form = BUTTONS[button](superuser)
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", atomic_requests)
    monkeypatch.setattr(clicks, "MAX_WAIT_SECONDS", WAIT_TIMEOUT)
    together = Barrier(3)

    def click(client):
        together.wait()
        return tuple(post_in_thread(client, address, form))

    with ThreadPoolExecutor(3) as pool:
        answers = set(pool.map(click, [same_browser(superuser) for _ in range(3)]))

    assert len(answers) == 1
    actions = Action.objects.filter(actor__startswith="root")
    assert actions.count() == (2 if button == "run again" else 1)  # one for each generation
