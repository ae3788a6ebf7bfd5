"""Each guarantee has tests that pass, and nothing but a capability excuses one."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.conformance.capabilities import may_skip
from tests.conformance.conftest import HERE as FOLDER
from tests.conformance.conftest import guarantee_in_file_name, guarantee_of
from tests.support.guarantee_counts import GUARANTEE_NAMES, GuaranteeCounts


def phase_report(guarantee, outcome="passed", when="call", skip_reason=None):
    """Return what pytest reports of one phase of a guarantee's test."""
    details = skip_reason and ("test_it.py", 1, f"Skipped: {skip_reason}")
    properties = [("guarantee", guarantee)]
    return pytest.TestReport("test_it", ("", 1, ""), {}, outcome, details, when, user_properties=properties)


def counts_after_passing(database, *, except_for=None):
    """Return the counts of a run in which a test of each guarantee has passed."""
    counts = GuaranteeCounts(database)
    for name in set(GUARANTEE_NAMES) - {except_for}:
        counts.pytest_runtest_logreport(phase_report(name))
    return counts


def test_each_guarantee_has_one_file_and_each_file_a_guarantee():
    assert sorted(guarantee_in_file_name(file.stem) for file in FOLDER.glob("test_*.py")) == sorted(
        GUARANTEE_NAMES
    )


@pytest.mark.parametrize(
    "reason", ["only on postgres", "no time today", "needs patience", "needs row_locks, luck"]
)
def test_conformance_skip_not_due_to_a_missing_capability_is_reported(reason):
    counts = counts_after_passing("sqlite")
    counts.pytest_runtest_logreport(phase_report("G4", "skipped", "setup", reason))

    [problem] = counts.problems()

    assert problem.endswith(f"skipped for no capability that it lacks: {reason}")


def test_capability_skip_is_allowed_only_on_databases_that_lack_it():
    assert may_skip("needs row_locks", "sqlite")
    assert not may_skip("needs row_locks", "mysql")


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


@pytest.mark.parametrize(
    ("report", "holds"),
    [
        (phase_report("G4"), True),
        (phase_report("G4", "failed"), False),
        (phase_report("G4", "passed", "setup"), False),
        (phase_report("G4", "skipped", "setup", "needs row_locks"), False),
    ],
    ids=["passed", "failed", "only set up", "skipped"],
)
def test_a_guarantee_needs_a_test_that_passed(report, holds):
    counts = counts_after_passing("sqlite", except_for="G4")
    counts.pytest_runtest_logreport(report)

    found = list(counts.problems())
    assert found == ([] if holds else ["no test of tests/conformance passed for G4"])


@pytest.mark.parametrize(("database", "holds"), [("sqlite", True), ("postgres", False), ("mysql", False)])
def test_permits_need_a_test_wherever_they_are_used(database, holds):
    counts = counts_after_passing(database, except_for="G23")

    assert list(counts.problems()) == ([] if holds else ["no test of tests/conformance passed for G23"])


@pytest.mark.parametrize(("untested", "status"), [(None, 0), ("G4", 1)])
def test_a_guarantee_without_a_passed_test_fails_a_green_run(untested, status):
    session = SimpleNamespace(exitstatus=pytest.ExitCode.OK)

    counts_after_passing("sqlite", except_for=untested).pytest_sessionfinish(session)

    assert session.exitstatus == status
