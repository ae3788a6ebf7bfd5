"""How many tests of each guarantee passed in a run, and whether that shows that all guarantees hold."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import chain
from typing import Any

import pytest

from tests.conformance.capabilities import may_skip, missing_capabilities

#: What the files of `tests/conformance` hold.
GUARANTEE_NAMES = [*(f"G{number}" for number in range(1, 24)), "retries", "expiry", "capabilities"]

#: The guarantees that apply only to databases with these capabilities. With a single writer, atomic work
#: needs no permit, and G7 covers it.
NEEDED_CAPABILITIES = {"G23": ("row_locks",)}


class GuaranteeCounts:
    """What one run of the tests has shown, on one server."""

    def __init__(self) -> None:
        self._passed: Counter[str] = Counter()
        self._reasons: Counter[str] = Counter()

    def add(self, report: pytest.TestReport, skipped_for: str | None) -> None:
        """Count one test of `tests/conformance`, its setup and tear-down only if they skip."""
        told = dict(report.user_properties)
        if "guarantee" not in told:
            return
        if skipped_for is not None:
            self._reasons[skipped_for] += 1
        elif report.passed and report.when == "call":
            self._passed[str(told["guarantee"])] += 1

    def content(self) -> dict[str, Any]:
        """Return it as the report keeps it."""
        return {"passed": dict(self._passed), "reasons": dict(self._reasons)}


def problems(runs: list[dict[str, Any]], database: str) -> Iterator[str]:
    """Yield what keeps the runs on a database from showing that each guarantee holds there."""
    for reason, count in chain.from_iterable(run["reasons"].items() for run in runs):
        if not may_skip(reason, database):
            yield f"{count} tests of tests/conformance skipped for no capability that it lacks: {reason}"
    applying = [
        name
        for name in GUARANTEE_NAMES
        if not missing_capabilities(NEEDED_CAPABILITIES.get(name, ()), database)
    ]
    if missing := [name for name in applying if not any(run["passed"].get(name) for run in runs)]:
        yield f"no test of tests/conformance passed for {', '.join(missing)}"
