"""A run that skipped what it should have run is no green one."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from tests import report
from tests.parts import WHOLE
from tests.report import NEEDS_LINUX, Collected, Report, only_on_reason


def finished(monkeypatch, folder, *, skip):
    """Finish a run on SQLite that passed, and skipped one test; return it, and what the report says of it."""
    monkeypatch.setattr(report, "FOLDER", folder)
    listening, session = Report("sqlite", Collected()), SimpleNamespace(exitstatus=pytest.ExitCode.OK)
    place = ("tests/test_it.py", 1, "test_it")
    skipped = pytest.TestReport(
        "tests/test_it.py::test_it", place, {}, "skipped", (*place[:2], skip), "setup"
    )
    listening.pytest_runtest_logreport(skipped)
    listening.pytest_sessionfinish(session)
    said = []
    listening.pytest_terminal_summary(SimpleNamespace(write_line=lambda line, red: said.append(line)))
    return session.exitstatus, json.loads(report.path("sqlite").read_text())["exit_status"], said


def test_it_fails_and_says_why(monkeypatch, tmp_path):
    line = "1 skipped for a reason that tests/report.py does not allow: no time"

    assert finished(monkeypatch, tmp_path, skip="Skipped: no time") == (1, 1, [line])


def test_a_skip_about_another_database_is_none_of_it(monkeypatch, tmp_path):
    reason = only_on_reason(["postgres", "mysql"])

    assert finished(monkeypatch, tmp_path, skip=f"Skipped: {reason}") == (0, 0, [])


@pytest.mark.parametrize(("platform", "status"), [("linux", 1), ("darwin", 0)])
def test_what_is_about_linux_may_be_skipped_elsewhere(monkeypatch, tmp_path, platform, status):
    monkeypatch.setattr(report.sys, "platform", platform)

    assert finished(monkeypatch, tmp_path, skip=f"Skipped: {NEEDS_LINUX}")[0] == status


def test_a_test_that_is_in_no_part_is_a_problem():
    run = {
        "exit_status": 0,
        "failed": 0,
        "errors": 0,
        "passed": 2,
        "deselected": 0,
        "skipped": {},
        "chosen": 2,
    }
    run["conformance"] = {"server": "", "passed": {}, "skipped": {}, "reasons": {}}

    def problems(left_out):
        return set(report.problems("sqlite", dict.fromkeys(WHOLE, run | {"left_out": {"worker": left_out}})))

    assert problems(5) ^ problems(4) == {"the parts have 6 tests, and there are 7"}


def test_the_slowest_modules_are_summed_over_the_databases():
    many = {f"test_{number}.py": number for number in range(30)}
    reports = {"sqlite": {"first": {"seconds": many}}, "mysql": {"first": {"seconds": {"test_1.py": 40}}}}

    _, *lines = report.slowest(reports)

    assert lines[:2] == ["    41 s  test_1.py", "    29 s  test_29.py"]
    assert len(lines) == 20
