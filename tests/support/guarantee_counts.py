"""The option `--all-guarantees`: a run fails unless a test of each guarantee has passed in it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import pytest

from tests.conformance.capabilities import may_skip, missing_capabilities

#: What the files of `tests/conformance` hold.
GUARANTEE_NAMES = [*(f"G{number}" for number in range(1, 24)), "retries", "expiry", "capabilities"]

#: The guarantees that apply only to databases with these capabilities. With a single writer, atomic work
#: needs no permit, and G7 covers it.
NEEDED_CAPABILITIES = {"G23": ("row_locks",)}


class GuaranteeCounts:
    """A pytest plugin that counts the results of `tests/conformance` on one database."""

    def __init__(self, database: str) -> None:
        self._database = database
        self._passed: set[str] = set()
        self._skip_reasons: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Count one test. Its setup and teardown matter only if they skip."""
        guarantee = dict(report.user_properties).get("guarantee")
        if guarantee is None:
            return
        if report.skipped:
            reason = report.wasxfail if hasattr(report, "wasxfail") else report.longrepr[2]
            self._skip_reasons[reason.removeprefix("Skipped: ")] += 1
        elif report.passed and report.when == "call":
            self._passed.add(guarantee)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Fail a run that would otherwise look like a proof of all guarantees."""
        if session.exitstatus == pytest.ExitCode.OK and any(self.problems()):
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Say why the run has failed."""
        for problem in self.problems():
            terminalreporter.write_line(f"FAILED on {self._database}: {problem}", red=True)

    def problems(self) -> Iterator[str]:
        """Yield what keeps this run from showing that each guarantee holds on its database."""
        for reason, count in self._skip_reasons.items():
            if not may_skip(reason, self._database):
                yield f"{count} tests of tests/conformance skipped for no capability that it lacks: {reason}"
        applying = [
            name
            for name in GUARANTEE_NAMES
            if not missing_capabilities(NEEDED_CAPABILITIES.get(name, ()), self._database)
        ]
        if missing := [name for name in applying if name not in self._passed]:
            yield f"no test of tests/conformance passed for {', '.join(missing)}"
