"""Pressing a form's button again never replaces what somebody else has saved. A ticked box does."""

import re
from datetime import UTC, date, datetime
from html import unescape

import pytest
from django.contrib.admin.utils import quote

from django_backwave import operations, schedules
from django_backwave.models import Job, Limit, Schedule
from tests.admin.conftest import admin_url
from tests.admin.forms import form_on_page, initial_form_data, previewed_form_data, ticked_box
from tests.features.schedules.handlers import tick
from tests.store.limits.handlers import push
from tests.store.limits.support import enqueue_for_tenants, start_jobs
from tests.support.factories import ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


def report_url(page):
    return admin_url("schedule", page, quote("stored:report"))


def press_three_times(client, address, form, action=None):
    """Send a form, and twice more what each answer shows. Return the last answer and its form."""
    for _ in range(3):
        response = client.post(address, form)
        form = form | form_on_page(response, action)
    return response, form


def edited_schedule_form(client, page, **options):
    schedules.put("report", tick, "@daily", **options)
    form = initial_form_data(client, report_url(page)) | {"when": "0 5 * * *"}
    form.pop("name", None)  # a browser doesn't send a disabled field
    return previewed_form_data(client, report_url(page), form)


@pytest.mark.parametrize("page", ["edit", "time"])
def test_schedule_is_replaced_only_with_a_tick_for_its_newest_change(superuser, page):
    address, form = report_url(page), edited_schedule_form(superuser, page)
    schedules.put("report", tick, "@hourly", actor="ben")

    refused, form = press_three_times(superuser, address, form, address)
    assert Schedule.objects.get().changed_by == "ben"

    schedules.put("report", tick, "@weekly", actor="cem")
    refused = superuser.post(address, form | ticked_box(refused))
    assert Schedule.objects.get().changed_by == "cem"

    superuser.post(address, form | ticked_box(refused))
    assert Schedule.objects.get().next_at.hour == 5


def test_repeated_save_keeps_a_newer_limit(superuser):
    enqueue_for_tenants(push, "a"), start_jobs()
    address = admin_url("limit", "change", "crm")
    form = initial_form_data(superuser, address) | {"at_once": "5", "shown_concurrency": ""}
    operations.set_limit("crm", at_once=0, actor="ben")

    press_three_times(superuser, address, form)

    assert Limit.objects.get(pk="crm").set_at_once == 0


@pytest.mark.parametrize(
    ("verb", "field", "typed", "theirs", "mine"),
    [
        ("move", "priority", "5", 9, 5),
        ("move", "queue", "mail", "slow", "mail"),
        (
            "reschedule",
            "due_at",
            "2031-01-01T00:00",
            datetime(2030, 1, 1, tzinfo=UTC),
            datetime(2031, 1, 1, tzinfo=UTC),
        ),
    ],
)
def test_newer_value_of_a_job_is_replaced_only_with_a_tick(superuser, verb, field, typed, theirs, mine):
    job = ready_job()
    address = admin_url("job", verb, job.pk)
    form = form_on_page(superuser.get(admin_url("job", "change", job.pk)), address) | {field: typed}
    Job.objects.update(**{field: theirs})

    refused, form = press_three_times(superuser, address, form, address)
    assert getattr(Job.objects.get(), field) == theirs

    [(name, value)] = re.findall(r'type="checkbox" name="(shown_\w+)" value="(.*?)"', refused.text)
    superuser.post(address, form | {name: [form[name], unescape(value)]})
    assert getattr(Job.objects.get(), field) == mine


@pytest.mark.parametrize("page", ["edit", "time"])
def test_form_of_a_deleted_schedule_keeps_what_was_typed(superuser, page):
    address, form = report_url(page), edited_schedule_form(superuser, page)
    schedules.remove("report")

    refused, form = press_three_times(superuser, address, form, address)

    assert "somebody has deleted this schedule" in refused.text
    assert refused.context["form"]["when"].value() == "0 5 * * *"
    assert not Schedule.objects.exists()


def test_deleted_schedule_is_added_again_with_a_tick(superuser):
    address, form = report_url("edit"), edited_schedule_form(superuser, "edit", kwargs={"who": "ana"})
    schedules.remove("report")

    superuser.post(address, form | ticked_box(superuser.post(address, form)))

    assert "ana" in Schedule.objects.get(pk="stored:report", rule="0 5 * * * UTC").call


def test_deleted_schedule_is_not_added_again_without_its_types(superuser):
    form = edited_schedule_form(superuser, "edit", kwargs={"at": date(2026, 1, 1)})
    schedules.remove("report")

    page = superuser.post(report_url("edit"), form).text

    assert "only schedules.put() can add it again" in page
    assert 'name="replace_' not in page


@pytest.mark.parametrize(
    ("end", "errors"),
    [
        (
            "2027-05-01",
            {"start": ["The start, 2027-05-02, is after the end, 2027-05-01. Change one of them."]},
        ),
        ("2027-05-02", {}),
    ],
)
def test_start_after_the_end_is_refused_at_its_field(superuser, end, errors):
    form = {"name": "box", "job": "tick", "when": "@daily", "tz": "UTC", "catch_up": "1"}

    page = superuser.post(admin_url("schedule", "add"), form | {"start": "2027-05-02", "end": end})

    assert page.context["form"].errors == errors
