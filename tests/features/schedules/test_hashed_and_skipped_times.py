"""``H``, warnings and skipped times, by each way that a schedule gets its time."""

from datetime import UTC, datetime

import pytest

from django_backwave import schedules
from django_backwave.checks import check_handlers
from django_backwave.exceptions import InvalidSchedule
from django_backwave.models import Schedule
from django_backwave.testing import run_schedules, virtual_clock
from tests.features.schedules.handlers import daily, tick
from tests.features.schedules.support import (
    DAY,
    declare_schedule,
    declare_task_schedule,
    enqueued_occurrences,
    run_schedulers_for,
    start_scheduler,
)

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def _clear_declared_schedules(monkeypatch):
    monkeypatch.setattr("django_backwave.features.schedules.declared._declared", {})


def test_hashed_h_resolves_alike_in_schedule_put_override_and_upcoming(clock):
    expected = schedules.upcoming("H H * * *", count=2, name="tick")
    declare_schedule("H H * * *")
    run_schedulers_for(clock, 2 * DAY, start_scheduler(), start_scheduler())
    schedules.put("tick", tick, "H H * * *")
    schedules.override("code:tick", "H H * * fri-mon")

    code, stored = Schedule.objects.order_by("pk")
    time = f"{expected[0].minute} {expected[0].hour} * *"
    assert enqueued_occurrences() == [f"{each:%d %H:%M}" for each in expected]
    assert (code.rule, stored.rule) == (f"{time} * UTC", f"{time} * UTC")
    assert code.override == f"{time} fri-sat,sun-mon UTC"


def test_upcoming_requires_a_name_for_a_hashed_h_rule():
    with pytest.raises(InvalidSchedule, match="Give name="):
        schedules.upcoming("H 3 * * *")


def test_declared_rule_with_an_oversized_step_triggers_check_w018():
    declare_task_schedule(tick, "0 0 */90 * *", tz="Etc/GMT+8")
    declare_task_schedule(tick, "0 0 1 */3 *", tz="Asia/Singapore", name="sound")

    [step] = [each for each in check_handlers() if each.msg.startswith("Schedule ")]

    assert step.id == "django_backwave.W018"
    assert step.is_serious()
    assert step.msg.startswith("Schedule 'tick': The day of month '*/90' does not mean every 90 days")
    assert "timedelta(days=90)" in step.hint


def test_no_day_is_lost_where_the_clocks_jump_to_midnight():
    declare_task_schedule(daily, "30 23 * * *", tz="America/Nuuk", occurrence="day:%Y-%m-%d")

    with virtual_clock(datetime(2027, 3, 26, 12, tzinfo=UTC)):
        results = run_schedules("daily", until=3 * DAY)

    assert [each.kwargs["day"] for each in results] == ["2027-03-26", "2027-03-27", "2027-03-28"]
