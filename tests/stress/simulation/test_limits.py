"""Limits under all faults, with and without graphs. BACKWAVE_TEST_SEEDS=1000 asks for more."""

import os
from collections import Counter

import pytest

from django_backwave.store.limits.claim import LimitClaimer
from django_backwave.store.postgres import lanes as postgres
from tests.stress.simulation.faults import Plan
from tests.stress.simulation.graph import READY, RUNNING, WAITING
from tests.stress.simulation.limits import RELEASES
from tests.stress.simulation.runs import run

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite", "postgres")]


def test_limits_are_never_exceeded_and_lose_no_capacity_under_faults(database):
    edges, seen = Counter(), set()
    for seed in range(int(os.environ.get("BACKWAVE_TEST_SEEDS", "8"))):
        result = run(Plan(seed, database.name, graphs=bool(seed % 2), limits=True), database)
        assert result.violation is None, (seed, result.violation, result.trace[-30:])
        edges, seen = edges + Counter(result.edges), seen | result.situations.keys()

    assert {(WAITING, RUNNING), (READY, WAITING), (RUNNING, WAITING)} <= edges.keys()
    assert "notification named a lane" in seen
    assert {
        f"limit {each.name} full" for release in RELEASES for its in release.values() for each in its
    } <= seen


def first_violation(database, seeds):
    plans = (Plan(seed, database.name, graphs=bool(seed % 2), limits=True) for seed in seeds)
    return next(filter(None, (run(plan, database).violation for plan in plans))).oracle


@pytest.mark.only_on("postgres")  # on SQLite nobody comes between the statements of a claim
def test_simulation_detects_a_limit_claim_without_its_fence_check(database, monkeypatch):
    guarded = postgres._lease_from_lanes_sql
    monkeypatch.setattr(
        postgres,
        "_lease_from_lanes_sql",
        lambda *args, **kwargs: guarded(*args, **kwargs).replace("AND p.fence = g.seen", ""),
    )

    assert first_violation(database, range(1, 60)) == "places"


@pytest.mark.only_on("sqlite")
def test_simulation_detects_a_job_start_that_skips_its_gate_checks(database, monkeypatch):
    def unchecked(taker, started, routes):
        return [job._replace(may_prefetch=False) for _, job in started if job], []

    monkeypatch.setattr(LimitClaimer, "_verify_routes", unchecked)

    assert first_violation(database, range(8, 80)) == "places"
