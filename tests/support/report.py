"""What ran and what was skipped, one file for each run: `build/tests-<database>-<part>.json`.

`tests/conftest.py` lets a `Report` listen to the run. Afterwards `python -m tests.support.report sqlite
postgres` checks that each of these databases was really tested: a run that skips everything is green, and
worth nothing. With `--full` it also asks for the extra part of `tests/support/suite_parts.py`.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections import Counter
from collections.abc import Generator, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.conformance.capabilities import may_skip
from tests.support import guarantee_counts
from tests.support.fork_server import ForkedProcess
from tests.support.optional_programs import is_missing_program
from tests.support.suite_parts import EXTRA, FIRST, PARTS, REST

FOLDER = Path(__file__).resolve().parents[2] / "build"

#: How many of the slowest modules are shown.
SLOWEST = 20

#: Stands in for a module. A process's CPU time is known only at its end, which for these is the run's end.
SHARED_PROCESSES = "(browsers and servers that several modules share)"

# The reason of a test about the kernel, accepted wherever another one runs.
NEEDS_LINUX = "needs Linux"

# Like the reasons of `tests/support/optional_programs.py`, accepted in a single run and not by `.ci/run`.
NEEDS_RABBITMQ = "needs RabbitMQ: install the program rabbitmq-server"

# Accepted in any run: MySQL and older versions of MariaDB lack it.
NEEDS_SNAPSHOT_ISOLATION = "needs innodb_snapshot_isolation"
NEEDS_MYSQLCLIENT = "PyMySQL can't reset a session"
NEEDS_LOGIN_TRIGGERS = "login triggers need PostgreSQL 17"

# Accepted in any run: the matrix also has the oldest Celery.
NEEDS_NEW_CELERY = "needs Celery 5.7"

# Accepted in any run: Django's queries can't be unpickled by another of its feature releases.
NEEDS_SAME_DJANGO = "needs the version of Django that made the pickle"


class CollectionCounts:
    """Counts what is decided before any test runs: errors, modules that skip themselves, tests left out.

    Under pytest-xdist each of its processes collects everything, and only they know it. So each tells its
    numbers, which are the same, to the process that writes the report.
    """

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.skipped: Counter[str] = Counter()

    def choose(self, chosen: int, *, of: int, extra: int) -> None:
        """Count the tests of this part, those of the other parts, and those of the extra part."""
        self.counts.update(chosen=chosen, left_out=of - chosen, extra=extra)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        """Count a module that could not be imported, or that skips itself as a whole."""
        if report.failed:
            self.counts["errors"] += 1
        elif report.skipped:
            self.skipped[skip_reason(report)] += 1

    def pytest_deselected(self, items: Sequence[pytest.Item]) -> None:
        """Count the tests that the command line left out."""
        self.counts["deselected"] += len(items)

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Tell it, in a process of pytest-xdist."""
        if hasattr(session.config, "workeroutput"):
            session.config.workeroutput["collected"] = [dict(self.counts), dict(self.skipped)]

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        """Take it over; a process that died has nothing to tell, and what it did is an error already."""
        counts, skipped = getattr(node, "workeroutput", {}).get("collected", ({}, {}))
        self.counts |= Counter(counts)
        self.skipped |= Counter(skipped)


class CpuTimer:
    """Notes on each result the CPU time of the test and its processes, but not of database servers."""

    def __init__(self) -> None:
        self._last = 0.0
        self._is_last_teardown = False

    def pytest_collection_finish(self) -> None:
        """Start at the first test."""
        self._lap()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_teardown(self, nextitem: pytest.Item | None) -> None:
        """Notice the teardown that also ends the session's fixtures."""
        self._is_last_teardown = nextitem is None

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Add the seconds since the last result."""
        report = yield
        report.processor_seconds = self._lap()
        report.ends_session = self._is_last_teardown
        return report

    def _lap(self) -> float:
        before, self._last = self._last, sum(os.times()[:4]) + ForkedProcess.processor_seconds
        return self._last - before


class Report:
    """Counts the results of one run and writes them down at its end."""

    def __init__(self, database: str, collected: CollectionCounts, file: Path | None = None) -> None:
        self._database = database
        self._file = file or report_path(database)
        self._seconds: Counter[str] = Counter()
        self._collected = collected
        self._failures: dict[str, str] = {}  # the test's name → why it failed
        self._counts: Counter[str] = Counter()
        self._skipped: Counter[str] = Counter()
        self._evidence = guarantee_counts.GuaranteeCounts()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Count one test, whose setup and tear-down matter only if they fail or skip."""
        module = SHARED_PROCESSES if getattr(report, "ends_session", False) else report.fspath
        self._seconds[module] += getattr(report, "processor_seconds", 0)
        self._evidence.add(report, skip_reason(report) if report.skipped else None)
        if report.skipped:
            if hasattr(report, "wasxfail"):
                self._counts["xfailed"] += 1
            else:
                self._skipped[skip_reason(report)] += 1
        elif report.failed:
            self._counts["failed" if report.when == "call" else "errors"] += 1
            # pytest-xdist puts a test's group behind its name.
            name = re.sub(r"@[\w.]+$", "", report.nodeid)
            crash = getattr(report.longrepr, "reprcrash", None)
            self._failures[name] = " ".join(str(crash or report.longrepr).split())[:400]
        elif report.when == "call":
            self._counts["passed"] += 1

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Write the file, and fail a run that skipped what it should have run: nobody reads a green one."""
        counts, skipped = self._counts + self._collected.counts, self._skipped + self._collected.skipped
        if session.exitstatus == pytest.ExitCode.OK and any(
            describe_disallowed_skips(skipped, self._database)
        ):
            session.exitstatus = pytest.ExitCode.TESTS_FAILED
        content = {
            "exit_status": int(session.exitstatus),
            **{
                name: counts[name]
                for name in (
                    "passed",
                    "failed",
                    "errors",
                    "xfailed",
                    "deselected",
                    "chosen",
                    "left_out",
                    "extra",
                )
            },
            "skipped": dict(skipped),
            "failures": self._failures,
            "seconds": dict(self._seconds),
            "conformance": self._evidence.content(),
        }
        FOLDER.mkdir(exist_ok=True)
        self._file.write_text(json.dumps(content, indent=2) + "\n")

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Say what to install for the skipped tests, and which skips made the run fail."""
        skipped = self._skipped + self._collected.skipped
        for line in missing_programs(skipped):
            terminalreporter.write_line(line, yellow=True)
        for problem in describe_disallowed_skips(skipped, self._database):
            terminalreporter.write_line(problem, red=True)


def report_path(database: str, part: str | None = None) -> Path:
    """Return the file for a part on `database`, or for a run of something else."""
    return FOLDER / f"tests-{database}{f'-{part}' if part else ''}.json"


def read_report(file: Path) -> dict[str, Any] | None:
    """Return a report, None if there is none."""
    return json.loads(file.read_text()) if file.exists() else None


def skip_reason(report: pytest.CollectReport | pytest.TestReport) -> str:
    """Return why a test was skipped, in the words of whoever skipped it."""
    text = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
    return text.removeprefix("Skipped: ")


def only_on_reason(databases: Sequence[str]) -> str:
    """Return the reason for a skip by the marker `only_on`."""
    return "only on " + ", ".join(sorted(databases))


def is_allowed_skip(reason: str, database: str) -> bool:
    """Say whether a skip is accepted in a single run: for what this database or machine lacks."""
    if may_skip(reason, database) or is_missing_program(reason):
        return True
    if reason in ("MySQL has no switch that turns the check off", NEEDS_SNAPSHOT_ISOLATION):
        return True
    if reason in (NEEDS_NEW_CELERY, NEEDS_SAME_DJANGO, NEEDS_MYSQLCLIENT, NEEDS_LOGIN_TRIGGERS):
        return True
    if reason.startswith("only on "):
        return database not in reason.removeprefix("only on ").split(", ")
    return reason == NEEDS_LINUX and sys.platform != "linux"


def describe_disallowed_skips(skipped: Mapping[str, int], database: str) -> Iterator[str]:
    """Yield a line for each reason that is not accepted."""
    for reason, count in skipped.items():
        if not is_allowed_skip(reason, database):
            yield f"{count} skipped for a reason that tests/support/report.py does not allow: {reason}"


def problems(database: str, parts: Mapping[str, dict[str, Any]], *, full: bool) -> Iterator[str]:
    """Yield what keeps the reports from proving that `database` was tested; if `full`, with every test."""
    for part in PARTS if full else (FIRST, REST):
        yield from (f"{part} part: {problem}" for problem in _find_report_problems(database, parts.get(part)))
    if rest := parts.get(REST):  # the first part doesn't collect all tests
        there = rest["chosen"] + rest["left_out"]
        chosen = sum(content["chosen"] for content in parts.values())
        chosen += 0 if EXTRA in parts else rest["extra"]
        if chosen != there:
            yield f"the parts have {chosen} tests, and there are {there}"
        yield from guarantee_counts.problems([content["conformance"] for content in parts.values()], database)


def _find_report_problems(database: str, content: dict[str, Any] | None) -> Iterator[str]:
    if content is None:
        yield "there is no report: it was not run"
        return
    if content["exit_status"] or content["failed"] or content["errors"]:
        yield f"the run failed (exit status {content['exit_status']})"
    if not content["passed"]:
        yield "no test was run"
    if content["deselected"]:
        yield f"{content['deselected']} tests were left out on the command line"
    yield from describe_disallowed_skips(content["skipped"], database)
    yield from missing_programs(content["skipped"])


def missing_programs(skipped: Mapping[str, int]) -> Iterator[str]:
    """Yield a line for each program without which tests were skipped."""
    for reason, count in skipped.items():
        if is_missing_program(reason):
            yield f"{count} skipped: {reason}"


def slowest_modules(reports: Mapping[str, Mapping[str, Mapping[str, Any]]]) -> Iterator[str]:
    """Yield the modules whose tests took most CPU time; `reports` are by database and part."""
    by_database: dict[str, Counter[str]] = {database: Counter() for database in reports}
    for database, parts in reports.items():
        for content in parts.values():
            by_database[database].update(content["seconds"])
    totals = sum(by_database.values(), Counter())

    yield f"The {SLOWEST} modules that took most CPU time, in seconds:"
    yield "".join(f"{heading:>9}" for heading in ("total", *by_database))
    for module, total in totals.most_common(SLOWEST):
        yield _format_row([total, *(seconds[module] for seconds in by_database.values())], module)
    yield _format_row([totals.total(), *(seconds.total() for seconds in by_database.values())], "all modules")


def _format_row(seconds: Sequence[float], label: str) -> str:
    return "".join(f"{each:9.0f}" for each in seconds) + f"  {label}"


def main(arguments: Sequence[str]) -> int:
    """Print the slowest modules and a line for each database; return 1 if one was not really tested."""
    databases = [argument for argument in arguments if argument != "--full"]
    reports = {
        database: {part: content for part in PARTS if (content := read_report(report_path(database, part)))}
        for database in databases
    }
    print(*slowest_modules(reports), sep="\n")
    found = []
    for database, parts in reports.items():
        passed, failed = (sum(content[name] for content in parts.values()) for name in ("passed", "failed"))
        skipped = sum(sum(content["skipped"].values()) for content in parts.values())
        print(f"{database}: {passed} passed, {failed} failed, {skipped} skipped")
        found += [
            f"{database}: {problem}" for problem in problems(database, parts, full="--full" in arguments)
        ]
    for problem in found:
        print(problem, file=sys.stderr)
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
