"""Random graphs under all faults. BACKWAVE_TEST_SEEDS=1000 asks for more."""

import os
from collections import Counter

import pytest

from django_backwave.store.latches import add, queries
from tests.stress.simulation.faults import Plan
from tests.stress.simulation.graph import CANCELLED, READY, WAITING
from tests.stress.simulation.runs import run

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite", "postgres")]


def test_no_child_is_early_lost_or_run_twice(database):
    edges = Counter()
    for seed in range(int(os.environ.get("BACKWAVE_TEST_SEEDS", "12"))):
        result = run(Plan(seed, database.name, graphs=True), database)
        assert result.violation is None, (seed, result.trace[-30:])
        edges += result.edges

    assert {(WAITING, READY), (WAITING, CANCELLED), (CANCELLED, WAITING)} <= edges.keys()


def free_all(ids, at, using):
    queries.jobs_by_id(ids, using).filter(state=WAITING).update(state=READY)


def flag_nobody(ids, latches, *, using, real=add._mark_blocking_and_insert):
    real([], latches, using=using)


@pytest.mark.only_on("sqlite")
@pytest.mark.parametrize(
    ("oracle", "target", "broken"),
    [
        ("latch", "django_backwave.store.latches.unblock.free_children", free_all),
        ("latch", "django_backwave.store.latches.add.relatch_requeued_jobs", lambda *_, **__: None),
        ("latch", "django_backwave.store.latches.add.reblock_children", lambda *_, **__: None),
        ("liveness", "django_backwave.store.latches.add._mark_blocking_and_insert", flag_nobody),
        ("liveness", "django_backwave.store.latches.sweep._update_parent_flags", lambda *_: None),
        ("cancel", "django_backwave.store.latches.unblock.opens_latch", lambda *_: False),
    ],
)
def test_simulation_detects_an_injected_dependency_bug(database, monkeypatch, oracle, target, broken):
    monkeypatch.setattr(target, broken)
    violations = (run(Plan(seed, database.name, graphs=True), database).violation for seed in range(60))

    assert next(filter(None, violations)).oracle == oracle
