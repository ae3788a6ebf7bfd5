"""Jobs that wait for their parts, under all faults. BACKWAVE_TEST_SEEDS=1000 asks for more seeds."""

import os

import pytest

from tests.stress.simulation.faults import Plan
from tests.stress.simulation.runs import run

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite", "postgres")]

SITUATIONS = {
    "step done: parts",
    "went on after a failed part",
    "cancelled by a part",
    "step failed by a part",
    "circular wait refused",
}


def run_seeds(database, seeds):
    return (run(Plan(seed, database.name, steps=True, parts=True), database) for seed in seeds)


def collect_covered_situations(database, seeds):
    seen = set()
    for result in run_seeds(database, seeds):
        assert result.violation is None, (result.plan.seed, result.violation, result.trace[-30:])
        seen |= result.situations.keys()
    return seen


def test_no_job_passes_its_parts_or_waits_forever(database):
    """Two seeds that meet much. If a change makes them miss something, choose others."""
    assert SITUATIONS - collect_covered_situations(database, (3, 6)) == set()


def test_no_job_passes_its_parts_or_waits_forever_with_more_seeds(database):
    collect_covered_situations(database, range(int(os.environ.get("BACKWAVE_TEST_SEEDS", "12"))))


@pytest.mark.parametrize(
    ("oracle", "target", "broken"),
    [
        ("parts", "django_backwave.features.steps.store.parts.PartStatus.lets_job_continue", True),
        ("parts", "django_backwave.features.steps.store.parts.refuse_circular_wait", lambda *_, **__: None),
        ("liveness", "django_backwave.store.latches.unblock.free_children", lambda *_: None),
    ],
)
def test_simulation_detects_an_injected_bug_in_waits_for_parts(database, monkeypatch, oracle, target, broken):
    monkeypatch.setattr(target, broken)
    violations = (result.violation for result in run_seeds(database, range(40)))

    assert next(filter(None, violations)).oracle == oracle
