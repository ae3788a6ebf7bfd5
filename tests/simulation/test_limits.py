"""Limits under all faults, with and without graphs. BACKWAVE_TEST_SEEDS=1000 asks for more."""

import os
from collections import Counter

import pytest

from tests.simulation.faults import Plan
from tests.simulation.graph import READY, RUNNING, WAITING
from tests.simulation.runs import run

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite", "postgres")]


def test_no_limit_is_passed_and_no_place_lost(database):
    edges = Counter()
    for seed in range(int(os.environ.get("BACKWAVE_TEST_SEEDS", "8"))):
        result = run(Plan(seed, database.name, graphs=bool(seed % 2), limits=True), database)
        assert result.violation is None, (seed, result.violation, result.trace[-30:])
        edges += result.edges

    assert {(WAITING, RUNNING), (READY, WAITING), (RUNNING, WAITING)} <= edges.keys()


@pytest.mark.extra
@pytest.mark.only_on("sqlite")
def test_the_oracle_notices(database, monkeypatch):
    monkeypatch.setattr("django_backwave.store.portable.lanes.RUNNING", -1)
    violations = (run(Plan(seed, database.name, limits=True), database).violation for seed in range(60))

    assert next(filter(None, violations)).oracle == "places"
