"""One click is one action, however often a browser sends it."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Barrier, Event

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.messages import SUCCESS, WARNING
from django.db import OperationalError, connection
from django.tasks.signals import task_enqueued
from django.test import Client

from django_backwave import schedules
from django_backwave.admin.common import clicks
from django_backwave.core.states import JobState
from django_backwave.models import Action, Job, Operation, Schedule
from django_backwave.store import clicks as click_store
from django_backwave.store.maintenance.retention import prune_enqueue_records
from django_backwave.testing import run_jobs
from tests.admin.click_support import (
    BUTTONS,
    ENQUEUED,
    STARTING_WORK,
    post_in_thread,
    raise_error,
    same_browser,
    schedule_button,
    work_quickly,
)
from tests.admin.conftest import page_messages
from tests.support.processes import WAIT_TIMEOUT

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.usefixtures("clock"),
    pytest.mark.repeat_on("postgres", "mysql"),
]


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
