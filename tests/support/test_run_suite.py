"""The summary of a run."""

from __future__ import annotations

import pytest

from tests.support.run_suite import needs_compiling, summary
from tests.support.suite_parts import FIRST, REST

pytestmark = pytest.mark.not_on("postgres", "mysql")


ONE_FAILURE = {
    "exit_status": 1,
    "passed": 7,
    "skipped": {},
    "failures": {"a": "assert 1 == 2"},
}


def test_summary_names_the_tests_that_were_not_run():
    report = ONE_FAILURE | {"exit_status": 0, "failures": {}}

    lines = list(summary({(FIRST, "sqlite"): report}))

    assert lines[:2] == [
        "first on sqlite: ok, 7 passed",
        "Left out: most features' details, the slower tests, most repeats on PostgreSQL, and MariaDB.",
    ]
    assert "make test-rest" in lines[2]


def test_summary_lists_failures_and_missing_reports():
    assert list(summary({(REST, "sqlite"): ONE_FAILURE, (REST, "mysql"): None})) == [
        "rest on sqlite: FAILED, 7 passed",
        "  failed: a: assert 1 == 2",
        "rest on mysql: FAILED, pytest ended without a report",
    ]


@pytest.mark.parametrize(("compiled", "expected"), [(0, True), (1, True), (3, False)])
def test_tests_are_compiled_ahead_only_if_most_have_no_cached_bytecode(tmp_path, compiled, expected):
    modules = [tmp_path / f"test_{number}.py" for number in range(4)]
    (tmp_path / "__pycache__").mkdir()
    for module in modules[:compiled]:
        (tmp_path / "__pycache__" / f"{module.stem}.cpython-313-pytest-9.2.0.pyc").touch()

    assert needs_compiling(modules) == expected
