"""A schedule's pages hide a string that was stored before its parameter became a `Secret`."""

import json
from importlib import import_module

import pytest
from django.contrib.admin.utils import quote

from django_backwave import schedules
from django_backwave.models import Schedule
from django_backwave.testing import run_jobs
from tests.admin.conftest import admin_url
from tests.admin.forms import initial_form_data, preview_and_save
from tests.integration.personal_data.support import MARKER

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]

SOURCE = """
from django_backwave import Secret, job
calls = []
@job
def handler(number: int, token: Secret):
    calls.append((number, token.reveal()))
"""

FORM_URL = admin_url("schedule", "edit", quote("stored:sync"))


def store_plain_arguments(args, kwargs):
    call = json.loads(Schedule.objects.get().call) | {"args": args, "kwargs": kwargs}
    Schedule.objects.update(call=json.dumps(call))


@pytest.fixture
def calls(write_module):
    """Store a schedule with a token in plain text, and return the list of its handler's calls."""
    module = import_module(write_module(SOURCE))
    schedules.put("sync", module.handler, "@daily", args=[7, "replaced below"])
    store_plain_arguments([7], {"token": MARKER})
    return module.calls


@pytest.mark.usefixtures("calls")
@pytest.mark.parametrize(("args", "kwargs"), [([7, MARKER], {}), ([7], {"token": MARKER})])
def test_the_page_and_its_form_do_not_show_it(admin_client, args, kwargs):
    store_plain_arguments(args, kwargs)

    page = admin_client.get(FORM_URL)

    assert page.context["form"]["args"].value()
    assert MARKER not in page.text
    assert MARKER not in admin_client.get(admin_url("schedule", "change", quote("stored:sync"))).text


@pytest.mark.parametrize(
    ("typed", "call"),
    [
        ({"when": "@hourly"}, (7, MARKER)),
        ({"args": "[8]"}, (8, MARKER)),
        ({"kwargs": '{"token": "new"}'}, (7, "new")),
    ],
)
def test_saving_keeps_it_unless_it_is_replaced(admin_client, calls, typed, call):
    form = initial_form_data(admin_client, FORM_URL) | typed
    assert MARKER not in admin_client.post(FORM_URL, form).text

    preview_and_save(admin_client, FORM_URL, form)
    schedules.run_now("sync")
    run_jobs()

    assert calls == [call]
    assert MARKER not in Schedule.objects.get().call


@pytest.mark.usefixtures("calls")
def test_an_edited_field_that_still_has_the_mask_is_refused(admin_client):
    typed = {"args": "", "kwargs": '{"number": 8, "token": {"$secret": "masked"}}'}

    page = admin_client.post(FORM_URL, initial_form_data(admin_client, FORM_URL) | typed)

    assert "Type each secret in place of" in page.text


@pytest.mark.usefixtures("calls")
def test_the_message_about_a_conflict_does_not_show_it(admin_client):
    form = initial_form_data(admin_client, FORM_URL)
    store_plain_arguments([8], {"token": MARKER})

    page = preview_and_save(admin_client, FORM_URL, form)

    assert "Its arguments are now" in page.text
    assert MARKER not in page.text


@pytest.mark.usefixtures("calls")
@pytest.mark.parametrize("is_deleted", [False, True], ids=["saved", "deleted"])
def test_an_unedited_mask_in_an_old_form_is_refused_as_a_conflict(admin_client, is_deleted):
    form = initial_form_data(admin_client, FORM_URL)
    preview_and_save(admin_client, FORM_URL, form | {"when": "@hourly"})
    if is_deleted:
        Schedule.objects.all().delete()

    page = admin_client.post(FORM_URL, form | {"when": "@weekly"})

    assert "Somebody has changed or deleted this schedule" in page.text
    assert "@weekly" in page.text


@pytest.mark.usefixtures("calls")
def test_it_is_not_carried_over_to_another_job(admin_client, write_module):
    other = import_module(write_module(SOURCE.replace("token: Secret", "token: str"))).handler

    page = admin_client.post(FORM_URL, initial_form_data(admin_client, FORM_URL) | {"job": other.job_name})

    assert "For another job, type each secret" in page.text
    assert MARKER not in page.text
