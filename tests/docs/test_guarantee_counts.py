"""Each guarantee has tests that pass, and nothing but a capability excuses one."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.conformance.conftest import HERE as FOLDER
from tests.conformance.conftest import guarantee_in_file_name, guarantee_of
from tests.support import guarantee_counts
from tests.support.guarantee_counts import GUARANTEE_NAMES, problems
from tests.support.report import is_allowed_skip


def test_each_guarantee_has_one_file_and_each_file_a_guarantee():
    assert sorted(guarantee_in_file_name(file.stem) for file in FOLDER.glob("test_*.py")) == sorted(
        GUARANTEE_NAMES
    )


@pytest.mark.parametrize(
    "reason", ["only on postgres", "no time today", "needs patience", "needs row_locks, luck"]
)
def test_conformance_skip_not_due_to_a_missing_capability_is_reported(reason):
    [problem] = problems([{"passed": dict.fromkeys(GUARANTEE_NAMES, 1), "reasons": {reason: 1}}], "sqlite")

    assert problem.endswith(f"skipped for no capability that it lacks: {reason}")


def test_capability_skip_is_allowed_only_on_databases_that_lack_it():
    assert is_allowed_skip("needs row_locks", "sqlite")
    assert not is_allowed_skip("needs row_locks", "mysql")


@pytest.mark.parametrize(
    ("marks", "message"),
    [
        ([], r"test_it holds no guarantee\. Mark it, or its file, with guarantee\(number\)\."),
        (["G5"], r"test_it is marked G5, and stands in the file of G4\."),
    ],
    ids=["unmarked", "in the wrong file"],
)
def test_missing_or_wrong_guarantee_marker_fails_collection(marks, message):
    marker = pytest.mark.guarantee(*marks) if marks else None
    item = SimpleNamespace(
        nodeid="tests/conformance/test_g04_it.py::test_it",
        path=FOLDER / "test_g04_it.py",
        get_closest_marker=lambda _: marker,
    )

    with pytest.raises(pytest.UsageError, match=message):
        guarantee_of(item)


def phase_report(when: str, outcome: str, guarantee: str) -> SimpleNamespace:
    """Return what pytest reports of one phase of a test."""
    return SimpleNamespace(when=when, passed=outcome == "passed", user_properties=[("guarantee", guarantee)])


@pytest.mark.parametrize(
    ("report", "skipped_for", "holds"),
    [
        (phase_report("call", "passed", "G4"), None, True),
        (phase_report("call", "failed", "G4"), None, False),
        (phase_report("setup", "passed", "G4"), None, False),
        (phase_report("setup", "skipped", "G4"), "needs row_locks", False),
    ],
    ids=["passed", "failed", "only set up", "skipped"],
)
def test_a_guarantee_needs_a_test_that_passed(report, skipped_for, holds):
    run = guarantee_counts.GuaranteeCounts()
    for name in set(GUARANTEE_NAMES) - {"G4"}:
        run.add(phase_report("call", "passed", name), None)
    run.add(report, skipped_for)

    found = list(problems([run.content()], "sqlite"))
    assert found == ([] if holds else ["no test of tests/conformance passed for G4"])


@pytest.mark.parametrize(("database", "holds"), [("sqlite", True), ("postgres", False), ("mysql", False)])
def test_permits_need_a_test_wherever_they_are_used(database, holds):
    run = {"passed": dict.fromkeys(set(GUARANTEE_NAMES) - {"G23"}, 1), "reasons": {}}

    assert list(problems([run], database)) == (
        [] if holds else ["no test of tests/conformance passed for G23"]
    )
