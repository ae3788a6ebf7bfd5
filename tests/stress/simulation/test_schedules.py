"""Schedules under kills, freezes, lost replies, old code and operators. BACKWAVE_TEST_SEEDS asks for more."""

import os
from datetime import timedelta

import pytest

from django_backwave.features.schedules.decide import ScheduleRow
from tests.stress.simulation.faults import Plan
from tests.stress.simulation.schedules import run

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite", "postgres")]


def test_schedules_violate_no_invariant_under_faults(database):
    for seed in range(int(os.environ.get("BACKWAVE_TEST_SEEDS", "6"))):
        world = run(Plan(seed, database.name), database)

        assert world.violation is None, seed
        assert len(world.oracles.jobs) > 30


def forgetful(row, dealt):
    return row._replace(done_until=row.since)


def making_up(row, rule, at, real=ScheduleRow.restarted):
    return real(row, rule, at)._replace(done_until=row.done_until)


@pytest.mark.parametrize(
    ("oracle", "target", "broken"),
    [
        ("occurrence", "django_backwave.features.schedules.store.enqueue._with_last_job_id", forgetful),
        ("punctual", "django_backwave.features.schedules.decide.LATE_AFTER", timedelta(0)),
        ("early", "django_backwave.features.schedules.decide.ScheduleRow.restarted", making_up),
    ],
)
def test_simulation_detects_an_injected_scheduler_bug(database, monkeypatch, oracle, target, broken):
    monkeypatch.setattr(target, broken)
    violations = (run(Plan(seed, database.name), database).violation for seed in range(40))

    assert any(each and each.oracle == oracle for each in violations)
