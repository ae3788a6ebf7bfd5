"""``schedule()`` at import, and its system check."""

import importlib
import sys

import pytest
from django.test import override_settings

from django_backwave import schedule
from django_backwave.checks import check_handlers
from django_backwave.exceptions import InvalidSchedule
from django_backwave.features.schedules.declared import declared_schedules
from tests.features.schedules.handlers import daily, tick, unkeyable
from tests.features.schedules.support import declare_task_schedule
from tests.support.factories import NOW

pytestmark = pytest.mark.usefixtures("clock")


@pytest.fixture
def make_module(tmp_path, monkeypatch):
    def load(name, *lines):
        head = ["from django_backwave import schedule", "from tests.features.schedules.handlers import tick"]
        (tmp_path / f"{name}.py").write_text("\n".join([*head, *lines]))
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module(name)

    yield load
    for file in tmp_path.glob("*.py"):
        sys.modules.pop(file.stem, None)


def test_reloading_a_module_keeps_one_copy_of_its_schedule(make_module):
    loaded = make_module("nightly", "made = schedule(tick, '0 3 * * *', tz='Europe/Berlin')")
    importlib.reload(loaded)

    assert declared_schedules() == {"code:tick": loaded.made}
    assert [each.isoformat() for each in loaded.made.upcoming(1)] == ["2026-03-02T03:00:00+01:00"]


def test_duplicate_schedule_name_raises_invalid_schedule(make_module):
    with pytest.raises(InvalidSchedule, match=r"twice, in one\. Give"):
        make_module("one", "schedule(tick, '@daily')", "schedule(tick, '@hourly')")
    with pytest.raises(InvalidSchedule, match="twice, in one and two"):
        make_module("two", "schedule(tick, '@daily')")


def test_schedule_called_outside_module_level_is_refused():
    with pytest.raises(InvalidSchedule, match=r"schedules\.put"):
        schedule(tick, "@daily")


def test_declaring_a_schedule_calls_no_key_function_or_hook(settings):
    settings.BACKWAVE = {"ON_ENQUEUE": ["tests.features.schedules.handlers.broken_key"]}

    assert declare_task_schedule(unkeyable, "@daily").name == "unkeyable"


def test_a_schedule_that_workers_would_not_import_is_reported(make_module):
    def warnings():
        return [each.msg for each in check_handlers() if each.id == "django_backwave.W009"]

    make_module("aside", "schedule(tick, '@daily')")

    assert warnings() == [
        "No worker finds the schedule 'tick': discovery does not import the module 'aside'."
    ]
    with override_settings(BACKWAVE={"MODULES": ["aside"]}):
        assert warnings() == []


@pytest.mark.parametrize(
    ("task", "options", "said"),
    [
        (print, {}, "needs a job"),
        (tick, {"tz": "Mars"}, "Schedule 'tick': There is no time zone"),
        (tick, {"name": "x" * 201}, "1 to 200 characters"),
        (tick, {"name": "x "}, "outer spaces"),
        (tick, {"name": "stored:x"}, "not begin with"),
        (tick, {"args": "ab"}, "list or a tuple"),
        (tick, {"kwargs": []}, "must be a dict"),
        (tick, {"args": [{NOW}]}, "Jobs take JSON"),
        (tick, {"kwargs": {"woh": 1}}, "It takes: at, who"),
        (tick, {"occurrence": "day"}, "'day'"),
        (tick, {"occurrence": "at:YYYY-MM-DD"}, "strftime"),
        (tick, {"occurrence": "at", "kwargs": {"at": 1}}, "Take it out of kwargs"),
        (tick, {"overlap": "no"}, "True or False"),
        (tick, {"catch_up": 7}, "must be 1 if"),
        (tick, {"catch_up": False}, "expires=60"),
        (tick, {"catch_up": 1001, "overlap": True}, "1 to 1,000"),
        (tick.using(run_after=NOW), {}, "Leave out run_after"),
        (tick.using(expires=NOW), {}, "Give seconds"),
        (daily, {"args": ["monday"]}, "would run only once"),
    ],
)
def test_a_wrong_declaration_is_refused(task, options, said):
    with pytest.raises(InvalidSchedule, match=said):
        declare_task_schedule(task, "@daily", **options)

    assert declared_schedules() == {}


@pytest.mark.parametrize(
    ("when", "pattern", "options", "repeats"),
    [
        ("@monthly", "%B", {}, True),
        ("@daily", "%m-%d", {}, True),
        ("@daily", "%Y-%d", {}, True),
        ("@hourly", "%Y-%m-%d %I", {}, True),
        ("* * * * *", "%Y-%m-%d %M", {}, True),
        ("@weekly", "%V", {"unique_for": 40 * 365 * 86400 // 2}, True),
        ("@daily", "%a", {"unique_for": 86400}, False),
        ("@monthly", "%B", {"unique_for": "unfinished"}, False),
        ("@monthly", "%y-%B", {}, False),
        ("@hourly", "%Y-%m-%d", {}, False),
        ("0 0 29 2 *", "%Y", {}, False),
    ],
    ids=str,
)
def test_occurrence_format_that_repeats_a_key_triggers_check_w017(when, pattern, options, repeats):
    declare_task_schedule(daily.using(**options), when, occurrence=f"day:{pattern}")

    assert ("django_backwave.W017" in [each.id for each in check_handlers() if each.is_serious()]) == repeats
