"""The record of a click: beside other operators, under strict transactions, and with few privileges."""

from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event
from uuid import uuid4

import pytest
from django.db import OperationalError, connection, connections
from django.utils import timezone

from django_backwave import operations, schedules
from django_backwave.admin.common import clicks
from django_backwave.admin.jobs.actions import bulk_operations
from django_backwave.models import Action, Job, Operation, Outgoing, Schedule
from django_backwave.store import clicks as click_store
from django_backwave.store.operate import bulk
from tests.admin.click_support import (
    BUTTONS,
    ENQUEUED,
    dead_letter,
    delayed_job,
    page_token,
    post_in_thread,
    raise_error,
    same_browser,
    schedule_button,
    work_quickly,
)
from tests.admin.conftest import admin_url, page_messages
from tests.admin.forms import form_on_page
from tests.support.processes import WAIT_TIMEOUT

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.usefixtures("clock"),
    pytest.mark.repeat_on("postgres", "mysql"),
]

REPEATABLE_READ = {
    "postgresql": "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL REPEATABLE READ",
    "mysql": "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ",
}


@pytest.mark.parametrize("button", ["cancel", "pause a queue", "pause a schedule", "save a limit"])
def test_unrelated_changes_between_two_clicks_leave_them_a_double_click(superuser, button):
    address, form = BUTTONS[button](superuser)
    first = same_browser(superuser)
    expected = page_messages(first.post(address, form, follow=True))
    operations.cancel([delayed_job()], actor="ben")
    operations.pause(queue="other", actor="ben")

    assert page_messages(superuser.post(address, form, follow=True)) == expected


def test_request_that_has_waited_is_a_double_click_whatever_has_happened_since(superuser, clock, monkeypatch):
    button, begin = schedule_button(superuser, "pause"), click_store.begin

    def begin_after_the_other_request(*args, **options):
        monkeypatch.setattr(click_store, "begin", begin)
        clock.advance(seconds=1)
        same_browser(superuser).post(*button)
        schedules.resume("report")
        clock.advance(seconds=clicks.DOUBLE_CLICK_SECONDS + 1)
        return begin(*args, **options)

    monkeypatch.setattr(click_store, "begin", begin_after_the_other_request)
    superuser.post(*button)

    assert Schedule.objects.get().paused_at is None


def test_stored_answer_shows_neither_its_messages_nor_its_address(superuser):
    address, form = schedule_button(superuser, "run_now")
    form["next"] = f"{admin_url('job', 'changelist')}?q=ana.lopez"
    superuser.post(address, form)
    click = Operation.objects.get(digest="click")

    stored = click_store.begin(click.pk, using="default").answer

    for text in ("ana.lopez", "report"):
        assert text not in stored
        assert text.encode() not in b64decode(stored)
    assert superuser.post(address, form).url == form["next"]


@pytest.mark.django_db(transaction=True)
def test_click_whose_commit_has_failed_acts_when_it_is_sent_again(superuser, monkeypatch):
    button = schedule_button(superuser, "run_now")
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    with monkeypatch.context() as patch, pytest.raises(OperationalError):
        patch.setattr(connections["default"], "commit", raise_error)
        same_browser(superuser).post(*button)
    assert not Job.objects.exists()

    assert page_messages(superuser.post(*button, follow=True)) == [ENQUEUED]
    assert Job.objects.count() == 1


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("button", ["run a schedule now", "cancel", "cancel selected", "pause a queue"])
def test_request_with_an_older_snapshot_shows_the_first_answer(superuser, monkeypatch, button):
    address, form = BUTTONS[button](superuser)
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    begin, finish, has_snapshot, second = click_store.begin, click_store.finish, Event(), []

    def click():
        with connection.cursor() as cursor:
            cursor.execute(REPEATABLE_READ[connection.vendor])
        return post_in_thread(same_browser(superuser), address, form)

    def report_and_begin(*args, **options):
        has_snapshot.set()
        return begin(*args, **options)

    def click_again_and_finish(*args, **options):
        monkeypatch.setattr(click_store, "finish", finish)
        monkeypatch.setattr(click_store, "begin", report_and_begin)
        second.append(pool.submit(click))
        assert has_snapshot.wait(WAIT_TIMEOUT)
        finish(*args, **options)

    monkeypatch.setattr(click_store, "finish", click_again_and_finish)
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(click).result()

    assert second[0].result() == first
    assert Action.objects.filter(actor__startswith="root").count() == 1


def test_double_click_on_one_page_of_requeue_all_acts_once_and_counts_anew(superuser, monkeypatch):
    monkeypatch.setattr(bulk, "BATCH_SIZE", 2)
    monkeypatch.setattr(bulk_operations, "MAX_BATCHES", 1)
    for _ in range(5):
        dead_letter()
    address = admin_url("job", "matching_requeue")
    form = form_on_page(superuser.get(address))
    same_browser(superuser).post(address, form)
    work_quickly()

    second = superuser.post(address, form, follow=True)

    assert Action.objects.filter(verb="requeue").count() == 2
    assert page_messages(second) == ["This form had been sent before, and has not acted again."]
    assert (second.context["total"], second.context["counts"]) == (
        superuser.get(address).context["total"],
        "",
    )


@contextmanager
def privileges_on_clicks(privileges):
    """Use a role with all privileges on the other tables. The test's rollback removes that role."""
    role, table = f"backwave_{uuid4().hex}", Operation._meta.db_table
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE ROLE {role}")
        for kind in ("TABLES", "SEQUENCES"):
            cursor.execute(f"GRANT ALL ON ALL {kind} IN SCHEMA public TO {role}")
        cursor.execute(f"REVOKE ALL ON {table} FROM {role}")
        if privileges:
            cursor.execute(f"GRANT {privileges} ON {table} TO {role}")
        cursor.execute(f"SET LOCAL ROLE {role}")
        yield
        cursor.execute("RESET ROLE")


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("privileges", ["", "SELECT", "SELECT, INSERT", "INSERT, UPDATE"])
def test_buttons_act_without_the_privileges_to_record_a_click(superuser, privileges):
    button = schedule_button(superuser, "run_now")

    with privileges_on_clicks(privileges):
        first, second = (page_messages(superuser.post(*button, follow=True)) for _ in range(2))

    assert first == [ENQUEUED]
    assert "made no new job" in second[0]


@pytest.mark.only_on("postgres")
def test_refused_click_may_be_sent_again_without_the_privilege_to_delete(superuser):
    button = schedule_button(superuser, "run_now")
    schedules.run_now("report")

    with privileges_on_clicks("SELECT, INSERT, UPDATE"):
        for _ in range(2):
            assert "made no new job" in page_messages(superuser.post(*button, follow=True))[0]


@pytest.mark.parametrize("is_selected", [True, False], ids=["selected", "single"])
def test_double_click_on_deleting_a_message_shows_one_success(superuser, is_selected):
    message = Outgoing.objects.create(sequence="orders", message={"body": "paid"}, created_at=timezone.now())
    address, form = admin_url("outgoing", "delete", message.pk), page_token(superuser)
    if is_selected:
        address = admin_url("outgoing", "changelist")
        form |= {"action": "delete_selected", "_selected_action": message.pk}
    question = superuser.post(address, form) if is_selected else superuser.get(address)
    [expected] = page_messages(same_browser(superuser).post(address, form | {"post": "yes"}, follow=True))

    second = superuser.post(address, form | {"post": "yes"}, follow=True)

    assert "clicks.js" in question.text
    assert page_messages(second) == [expected]
    assert not Outgoing.objects.exists()
