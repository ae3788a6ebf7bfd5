"""Forms ask again about a number that reads like thousands."""

import pytest

from django_backwave.admin.limit_form import LimitOverrideForm
from django_backwave.admin.schedules.forms import StoredScheduleForm
from django_backwave.core.limiting.limits import LimitNumbers


@pytest.mark.parametrize(
    ("field", "typed", "plain"),
    [("at_once", "1.000", 1000), ("starts", "5.000", 5000), ("per", "3.600", 3600)],
)
def test_limit_form_rejects_an_ambiguous_thousands_separator(field, typed, plain):
    form = LimitOverrideForm({"at_once": "1", "starts": "1", "per": "1", field: typed}, LimitNumbers())

    assert f"{typed} can be read in two ways. Write {plain} if" in form.errors[field][0]


def test_schedule_form_rejects_an_ambiguous_thousands_separator():
    assert "Write 1000 if" in StoredScheduleForm({"catch_up": "1.000"}, None).errors["catch_up"][0]


def test_stored_fraction_round_trips_through_the_limit_form():
    shown = LimitOverrideForm(None, LimitNumbers(starts=1, per=1.125))["per"].value()
    form = LimitOverrideForm({"starts": "1", "per": shown}, LimitNumbers())

    assert form.is_valid()
    assert form.numbers.per == 1.125
