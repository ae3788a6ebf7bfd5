"""Why a schedule makes no job, in ``why``, the status and the doctor."""

import json

import pytest
from django.core.management import CommandError

from django_backwave import schedules
from django_backwave.features.schedules import declared as declarations
from django_backwave.features.schedules import reads as reading
from django_backwave.testing import run_jobs
from tests.features.schedules.handlers import daily, tick, unkeyable
from tests.features.schedules.support import (
    DAY,
    HOUR,
    declare_schedule,
    declare_task_schedule,
    run_schedulers_for,
    start_scheduler,
)
from tests.monitoring.why.support import register_live_worker
from tests.support.commands import call_backwave_command

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


def reason_codes(name="tick"):
    return [each.code for each in schedules.why(name).reasons]


def register_scheduler(**changes):
    register_live_worker(
        **{"schedules": list(declarations.declared_schedules()), "names": ["tick"], "now": None} | changes
    )


def condition_and_severity():
    [status] = json.loads(call_backwave_command("status", "--json")[1])["schedules"]
    [check] = [
        each
        for each in json.loads(call_backwave_command("doctor", "--json")[1])["checks"]
        if each["check"] == "schedules"
    ]
    return status["condition"], check["severity"]


def test_schedule_reasons_disappear_as_each_cause_is_fixed(clock):
    assert reason_codes() == ["no-schedule"]
    declare_schedule(overlap=False)
    assert condition_and_severity() == ("seen by no worker", "warning")
    schedules.pause("tick", actor="ana")
    assert (reason_codes(), condition_and_severity()) == (["schedule-paused", "no-worker"], ("paused", "ok"))
    schedules.resume("tick")
    register_scheduler(schedules=None)
    assert reason_codes() == ["schedule-unserved", "schedule-next"]
    assert call_backwave_command("status", "--require-served")[0] == 1
    clock.advance(minutes=65)
    register_scheduler()
    assert (reason_codes(), condition_and_severity()) == (
        ["schedule-late", "schedule-next"],
        ("late", "warning"),
    )
    assert [call_backwave_command("status", "--max-due-age", most)[0] for most in ("299", "300")] == [1, 0]
    start_scheduler()
    assert reason_codes() == ["schedule-blocked", "any-moment", "schedule-next"]
    run_jobs()
    assert (reason_codes(), condition_and_severity()) == (["schedule-next"], ("on time", "ok"))
    assert (
        "0 * * * * UTC  2026-03-01 13:00:00 UTC  2026-03-01 14:00:00 UTC  on time"
        in call_backwave_command("status")[1]
    )


def test_a_failure_is_named_by_its_class_only(clock):
    declare_task_schedule(unkeyable, "@hourly")
    run_schedulers_for(clock, 1.1 * HOUR, start_scheduler())
    register_scheduler()

    code, said = call_backwave_command("why", "--schedule", "unkeyable")

    assert (code, reason_codes("unkeyable")[0], condition_and_severity()) == (
        1,
        "schedule-failing",
        ("failing", "warning"),
    )
    assert "failing for 6 min: LookupError." in said
    assert "s3cret" not in said


def test_schedule_whose_key_was_already_used_is_reported_as_blocked(clock):
    declare_task_schedule(daily, "@daily", occurrence="day:%m")
    run_schedulers_for(clock, 2 * DAY, start_scheduler())
    run_jobs()
    register_scheduler()

    answer = json.loads(call_backwave_command("why", "--schedule", "daily", "--json")[1])

    assert [each["code"] for each in answer["reasons"]] == ["schedule-blocked", "succeeded", "schedule-next"]


def test_a_schedule_that_code_has_dropped_raises_no_alarm(clock):
    declare_schedule()
    start_scheduler()
    declarations._declared.clear()
    clock.advance(DAY)
    start_scheduler()

    assert condition_and_severity() == ("not in this code", "ok")
    assert call_backwave_command("status", "--max-due-age", "1", "--require-served")[0] == 0


def test_stored_schedule_of_a_job_that_no_worker_knows_is_unserved():
    schedules.put("tick", tick, "@daily")
    register_scheduler(names=["other"])

    assert (reason_codes()[0], condition_and_severity()) == (
        "schedule-unserved",
        ("no worker knows this job", "warning"),
    )


def test_truncated_status_list_still_includes_a_late_schedule(clock, monkeypatch):
    monkeypatch.setattr(reading, "MAX_LISTED_SCHEDULES", 1)
    for name, when in {"a": "@yearly", "m": "@hourly", "z": "@yearly"}.items():
        schedules.put(name, tick, when)
    clock.advance(DAY)

    assert condition_and_severity() == ("late", "warning")


@pytest.mark.parametrize("arguments", [(), ("01a2a9f7-6d74-715a-9713-8ce641ac56e9", "--schedule", "tick")])
def test_why_takes_a_job_or_a_schedule(arguments):
    with pytest.raises(CommandError, match="either"):
        call_backwave_command("why", *arguments)


@pytest.mark.parametrize("trouble", ["paused", "blocked", "no worker knows this job"])
def test_truncated_status_list_includes_paused_blocked_and_unserved_schedules(clock, monkeypatch, trouble):
    monkeypatch.setattr(reading, "MAX_LISTED_SCHEDULES", 1)
    schedules.put(
        "z",
        daily if "knows" in trouble else tick,
        "@daily",
        **{"occurrence": "day"} if "knows" in trouble else {},
    )
    if trouble == "paused":
        schedules.pause("z")
    if trouble == "blocked":
        run_schedulers_for(clock, 2 * DAY, start_scheduler())
    schedules.put("a", tick, "* * * * *")
    register_scheduler()

    found = json.loads(call_backwave_command("status", "--json")[1])["schedules"]

    assert {each["name"]: each["condition"] for each in found} == {"a": "on time", "z": trouble}


def test_last_at_ignores_skipped_occurrences(clock):
    declare_schedule(overlap=False)
    run_schedulers_for(clock, 5 * HOUR, start_scheduler())
    register_scheduler()

    [found] = json.loads(call_backwave_command("status", "--json")[1])["schedules"]

    assert (found["condition"], found["blocked_for"]) == ("blocked", 3 * 3600)
    assert found["last_at"] == "2026-03-01 13:00:00+00:00"
