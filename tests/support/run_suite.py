"""Run parts of the tests (see `suite_parts.py`), the databases side by side, and say what came of them.

    python -m tests.support.run_suite first:sqlite first:postgres -k fence

Options that it does not know go to pytest. One run keeps the cores busy while another waits.
"""

from __future__ import annotations

import argparse
import math
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.support.first_part import TESTS, is_listed_for_first_part
from tests.support.report import missing_programs, read_report, report_path
from tests.support.suite_parts import FIRST, PARTS, REST

DATABASES = ("sqlite", "postgres", "mysql")

#: Processes of a run for each core. Outside the first part, tests often wait for a worker or a server.
PER_CORE = dict.fromkeys(PARTS, 1.5) | {FIRST: 1}

#: More processes would use up the connections of a database server.
MOST_PROCESSES = 8

type Report = dict[str, Any]


def run_suite_part(part: str, database: str, file: Path, arguments: Sequence[str]) -> Report | None:
    """Run a part. Return the report in `file`; None if pytest wrote none."""
    processes = min(MOST_PROCESSES, math.ceil(PER_CORE[part] * _count_cpu_cores()))
    sharing = (f"--numprocesses={processes}", "--dist=loadgroup", "--no-loadscope-reorder")
    return _run_pytest(f"{part}:{database}", database, file, f"--part={part}", *sharing, *arguments)


def summary(reports: Mapping[tuple[str, str], Mapping[str, Any] | None]) -> Iterator[str]:
    """Yield the last lines: how each run ended, and what was left out."""
    for (part, database), report in reports.items():
        if report is None:
            yield f"{part} on {database}: FAILED, pytest ended without a report"
            continue
        verdict = "FAILED" if report["exit_status"] else "ok"
        yield f"{part} on {database}: {verdict}, {report['passed']} passed"
        # With the reason, because a log may be cut down to its last lines.
        yield from (f"  failed: {name}: {reason}" for name, reason in report["failures"].items())
        yield from (f"  {line}" for line in missing_programs(report["skipped"]))
    if {part for part, _ in reports} == {FIRST}:
        yield "Left out: most features' details, the slower tests, most repeats on PostgreSQL, and MariaDB."
        yield "  `make test-rest test-extra` runs them. They skip the tests whose programs are missing."
        yield "  `.ci/run` also checks style, types and docs, and runs the simulator."


def needs_compiling(modules: Sequence[Path]) -> bool:
    """Say whether pytest has yet to compile most of these test modules, as in a new checkout."""
    compiled = sum(any(module.parent.glob(f"__pycache__/{module.stem}.*-pytest-*.pyc")) for module in modules)
    return compiled < len(modules) / 2


def compile_tests(part: str) -> None:
    """Collect a part once, a share on each core, or each process of the run would compile all its modules."""
    modules = list(TESTS.rglob("test_*.py"))
    if part == FIRST:
        modules = [module for module in modules if is_listed_for_first_part(module, "sqlite")]
    if not needs_compiling(modules):
        return
    print("Compiling the tests. This happens once.", flush=True)
    folders = sorted(file.parent for file in TESTS.glob("*/__init__.py"))
    count = min(MOST_PROCESSES, _count_cpu_cores())
    collect = [sys.executable, "-m", "pytest", "--collect-only", f"--part={part}"]
    processes = [
        subprocess.Popen([*collect, *folders[start::count]], cwd=TESTS.parent, stdout=subprocess.DEVNULL)
        for start in range(count)
    ]
    for process in processes:
        process.wait()


def _count_cpu_cores() -> int:
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def _run_pytest(label: str, database: str, file: Path, *arguments: str) -> Report | None:
    """Run pytest, and print each of its lines behind the label."""
    print(
        f"{label:15} pytest {' '.join(arguments)}\n", end="", flush=True
    )  # one write, for two threads print
    file.unlink(missing_ok=True)
    command = [sys.executable, "-m", "pytest", "-q", f"--report={file}", *arguments]
    environment = {**os.environ, "BACKWAVE_TEST_DATABASE": database, "PYTHONUNBUFFERED": "1"}
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "errors": "backslashreplace"}
    with subprocess.Popen(command, cwd=TESTS.parent, env=environment, **output) as process:
        for line in process.stdout:
            print(f"{label:15} {line}", end="", flush=True)
    report = read_report(file)
    return report and report | {"exit_status": process.returncode}  # it may have failed after it wrote that


def _parse_part_and_database(text: str) -> tuple[str, str]:
    part, _, database = text.partition(":")
    if part not in PARTS or database not in DATABASES:
        raise argparse.ArgumentTypeError(
            f"got {text!r}; the parts are {', '.join(PARTS)}, the databases {', '.join(DATABASES)}"
        )
    return part, database


def main() -> int:
    """Make all runs, also after a failure; return 1 if one of them failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.support.run_suite", allow_abbrev=False)
    parser.add_argument("runs", nargs="+", type=_parse_part_and_database, metavar="PART:DATABASE")
    ours, theirs = parser.parse_known_args()
    compile_tests(FIRST if {part for part, _ in ours.runs} == {FIRST} else REST)
    # The parts of one database take turns: on a server that was given, their databases have the same names.
    pools = {database: ThreadPoolExecutor(1) for database in DATABASES}
    try:
        futures = {
            (part, database): pools[database].submit(
                run_suite_part, part, database, report_path(database, part), theirs
            )
            for part, database in ours.runs
        }
        reports = {which: future.result() for which, future in futures.items()}
    finally:
        for pool in pools.values():
            pool.shutdown(wait=False, cancel_futures=True)  # after Ctrl-C no further run begins
    print("", *summary(reports), sep="\n")
    return int(any(not report or report["exit_status"] for report in reports.values()))


if __name__ == "__main__":
    sys.exit(main())
