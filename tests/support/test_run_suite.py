"""The summary of a run."""

from __future__ import annotations

import pytest

from tests.support.run_suite import summary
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
