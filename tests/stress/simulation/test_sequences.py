"""Sequences under all faults. BACKWAVE_TEST_SEEDS=1000 asks for more."""

import os
from collections import Counter

import pytest

from tests.stress.simulation.faults import Plan
from tests.stress.simulation.graph import CANCELLED, READY, WAITING
from tests.stress.simulation.runs import run

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite", "postgres")]


def test_sequences_keep_their_order_and_never_stall_under_faults(database):
    edges, seen = Counter(), set()
    for seed in range(int(os.environ.get("BACKWAVE_TEST_SEEDS", "8"))):
        result = run(Plan(seed, database.name, sequences=True), database)
        assert result.violation is None, (seed, result.violation, result.trace[-30:])
        edges, seen = edges + Counter(result.edges), seen | result.situations.keys()

    assert {(WAITING, READY), (WAITING, CANCELLED), (CANCELLED, WAITING)} <= edges.keys()
    assert "a dead letter held its sequence" in seen


@pytest.mark.only_on("sqlite")
@pytest.mark.parametrize(
    ("function", "oracle"),
    [
        ("django_backwave.store.sequences.rejoin_after_requeue", "sequence"),
        ("django_backwave.store.sequences.advance._unblock_first_jobs", "liveness"),
    ],
    ids=["overtaking", "stall"],
)
def test_simulation_detects_an_injected_sequence_bug(database, monkeypatch, function, oracle):
    monkeypatch.setattr(function, lambda *_, **__: 0)

    violations = (run(Plan(seed, database.name, sequences=True), database).violation for seed in range(40))

    assert next(filter(None, violations)).oracle == oracle
