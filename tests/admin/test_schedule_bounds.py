"""A schedule's start and end in the admin."""

from datetime import UTC, date, datetime

import pytest
from django.contrib.admin.utils import quote

from django_backwave import schedules
from django_backwave.models import Schedule
from tests.admin.conftest import admin_url, page_messages
from tests.admin.forms import initial_form_data, preview_and_save, previewed_form_data
from tests.features.schedules.handlers import tick
from tests.features.schedules.support import DAY

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

FORM = {"name": "box", "job": "tick", "when": "every 14 days", "tz": "Europe/Berlin", "catch_up": "1"}


def box_url(page):
    return admin_url("schedule", page, quote("stored:box"))


@pytest.mark.parametrize(
    "start", ["2026-03-16 09:00", " 2026-3-16\N{NO-BREAK SPACE} 9:00 ", "2026-03-16T08:00:00Z"]
)
def test_added_schedule_has_the_typed_bounds_in_its_own_zone(superuser, start):
    form = FORM | {"start": start, "end": "2026-03-30"}

    page = preview_and_save(superuser, admin_url("schedule", "add"), form, follow=True)

    assert [cells[1] for cells in page.context["times"]] == ["2026-03-16 09:00", "2026-03-30 09:00"]
    assert "from 2026-03-16 09:00 through 2026-03-30 (Europe/Berlin)" in page.text
    assert "Berlin |" not in page.text


@pytest.mark.parametrize("field", ["start", "end"])
@pytest.mark.parametrize("typed", ["01/02/2027", "2027-02-30", "2027-02-01 14.30", "9999-12-31", "today"])
def test_unclear_bound_is_refused_at_its_field(superuser, field, typed):
    page = superuser.post(admin_url("schedule", "add"), FORM | {field: typed})

    assert typed in page.context["form"].errors[field][0]
    assert 'name="_save"' not in page.text


@pytest.mark.parametrize("page", ["edit", "time"])
@pytest.mark.parametrize(
    "bounds",
    [
        pytest.param({"end": date(2026, 4, 1)}, id="only an end"),
        pytest.param({"start": date(2026, 5, 1), "end": datetime(2026, 4, 1)}, id="end before start"),
        pytest.param({"start": datetime(2026, 3, 29, 2, 30, 7)}, id="skipped hour"),
        pytest.param({"start": datetime(2026, 10, 25, 1, 30, tzinfo=UTC)}, id="repeated hour"),
    ],
)
def test_saving_an_untouched_form_keeps_the_bounds(superuser, settings, page, bounds):
    settings.TIME_ZONE = "Europe/Berlin"
    schedules.put("box", tick, DAY, **bounds)
    before = Schedule.objects.values().get()

    response = preview_and_save(superuser, box_url(page), initial_form_data(superuser, box_url(page)))

    assert response.status_code == 302
    assert Schedule.objects.values().get() == before


def test_past_end_is_saved_only_after_a_warning_and_can_be_cleared(superuser):
    schedules.put("box", tick, DAY)
    url = box_url("edit")
    form = previewed_form_data(superuser, url, initial_form_data(superuser, url)) | {"end": "2025-03-30"}

    assert "No time is left before the end" in superuser.post(url, form).text
    assert "box has ended" in preview_and_save(superuser, url, form, follow=True).text

    preview_and_save(superuser, url, initial_form_data(superuser, url) | {"end": ""})
    assert Schedule.objects.get().rule == "every 86400 s"


def test_override_is_previewed_within_the_bounds_and_stored_without_them(superuser):
    schedules.put("box", tick, DAY, end=date(2026, 3, 3))
    form = initial_form_data(superuser, box_url("time")) | {"when": "0 9 * * *"}

    assert len(superuser.post(box_url("time"), form).context["times"]) == 2
    preview_and_save(superuser, box_url("time"), form)
    assert Schedule.objects.get().override == "0 9 * * * UTC"


def test_resuming_an_ended_schedule_promises_no_next_time(superuser):
    schedules.put("box", tick, DAY, end=date(2026, 1, 1))
    schedules.pause("box", actor="ana")

    assert "by ana" not in superuser.get(admin_url("schedule", "changelist")).text
    assert page_messages(superuser.post(box_url("resume"), follow=True)) == [
        "The schedule box is no longer paused, but it has ended."
    ]
