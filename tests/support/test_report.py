"""A run that skipped what it should have run is no green one."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from tests.support import report
from tests.support.fork_server import ForkedProcess
from tests.support.optional_programs import require_program
from tests.support.report import NEEDS_LINUX, CollectionCounts, Report, only_on_reason
from tests.support.suite_parts import FIRST, PARTS, REST


def finish_run(monkeypatch, folder, *, skip):
    """Finish a run on SQLite that passed, and skipped one test; return it, and what the report says of it."""
    monkeypatch.setattr(report, "FOLDER", folder)
    listening, session = Report("sqlite", CollectionCounts()), SimpleNamespace(exitstatus=pytest.ExitCode.OK)
    place = ("tests/test_it.py", 1, "test_it")
    skipped = pytest.TestReport(
        "tests/test_it.py::test_it", place, {}, "skipped", (*place[:2], skip), "setup"
    )
    listening.pytest_runtest_logreport(skipped)
    listening.pytest_sessionfinish(session)
    said = []
    listening.pytest_terminal_summary(SimpleNamespace(write_line=lambda line, **_: said.append(line)))
    return session.exitstatus, json.loads(report.report_path("sqlite").read_text())["exit_status"], said


def test_disallowed_skip_reason_fails_the_run(monkeypatch, tmp_path):
    line = "1 skipped for a reason that tests/support/report.py does not allow: no time"

    assert finish_run(monkeypatch, tmp_path, skip="Skipped: no time") == (1, 1, [line])


def test_skip_for_another_database_does_not_fail_the_run(monkeypatch, tmp_path):
    reason = only_on_reason(["postgres", "mysql"])

    assert finish_run(monkeypatch, tmp_path, skip=f"Skipped: {reason}") == (0, 0, [])


def test_a_missing_program_skips_its_test_and_fails_only_the_whole_verification(monkeypatch, tmp_path):
    with pytest.raises(pytest.skip.Exception) as skipped:
        require_program("no-such-program", package="tools")
    reason = str(skipped.value)
    line = "1 skipped: needs no-such-program: install the Debian package tools"

    assert finish_run(monkeypatch, tmp_path, skip=f"Skipped: {reason}") == (0, 0, [line])
    assert f"rest part: {line}" in find_report_problems(
        (FIRST, REST), full=False, left_out=4, skipped={reason: 1}
    )


@pytest.mark.parametrize(("platform", "status"), [("linux", 1), ("darwin", 0)])
def test_needs_linux_skip_is_allowed_only_on_other_platforms(monkeypatch, tmp_path, platform, status):
    monkeypatch.setattr(report.sys, "platform", platform)

    assert finish_run(monkeypatch, tmp_path, skip=f"Skipped: {NEEDS_LINUX}")[0] == status


def find_report_problems(parts, *, full, **counts):
    run = {
        "exit_status": 0,
        "failed": 0,
        "errors": 0,
        "passed": 2,
        "deselected": 0,
        "skipped": {},
        "chosen": 2,
    }
    run["conformance"] = {"passed": {}, "reasons": {}}
    return set(report.problems("sqlite", dict.fromkeys(parts, run | {"extra": 2} | counts), full=full))


@pytest.mark.parametrize(("parts", "full"), [(PARTS, True), ((FIRST, REST), False)])
def test_a_test_that_is_in_no_part_is_a_problem(parts, full):
    more = find_report_problems(parts, full=full, left_out=5) ^ find_report_problems(
        parts, full=full, left_out=4
    )

    assert more == {"the parts have 6 tests, and there are 7"}


def test_only_a_full_run_needs_the_extra_part():
    more = find_report_problems((FIRST, REST), full=True, left_out=4) ^ find_report_problems(
        (FIRST, REST), full=False, left_out=4
    )

    assert more == {"extra part: there is no report: it was not run"}


def test_a_result_has_the_processor_time_of_forked_processes(monkeypatch):
    stopwatch = report.CpuTimer()
    stopwatch.pytest_collection_finish()
    monkeypatch.setattr(ForkedProcess, "processor_seconds", ForkedProcess.processor_seconds + 1000)

    assert [round(stopwatch._lap(), -3) for _ in range(2)] == [1000, 0]


def test_the_slowest_modules_are_shown_in_total_and_by_database():
    many = {f"test_{number}.py": number for number in range(30)}
    reports = {"sqlite": {"first": {"seconds": many}}, "mysql": {"first": {"seconds": {"test_1.py": 40}}}}

    _, headings, *modules, total = (line.split() for line in report.slowest_modules(reports))

    assert headings == ["total", "sqlite", "mysql"]
    assert modules[:2] == [["41", "1", "40", "test_1.py"], ["29", "29", "0", "test_29.py"]]
    assert len(modules) == 20
    assert total == ["475", "435", "40", "all", "modules"]


def test_the_sessions_last_teardown_is_not_charged_to_a_module(tmp_path):
    run = report.Report("sqlite", report.CollectionCounts(), tmp_path / "report.json")

    for seconds, ends_session in ((1, False), (100, True)):
        timing = {"processor_seconds": seconds, "ends_session": ends_session}
        result = pytest.TestReport("test_a.py::test", ("", 0, ""), {}, "passed", None, "teardown", **timing)
        run.pytest_runtest_logreport(result)

    assert run._seconds == {"test_a.py": 1, report.SHARED_PROCESSES: 100}
