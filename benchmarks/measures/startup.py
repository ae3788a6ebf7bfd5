"""`--startup`: what django_backwave costs a project that has merely installed it.

The project is what `django-admin startproject` makes, with the admin and SQLite, and has one empty
`TestCase`. SQLite has the options that we ask for, and a second settings module adds the app and its
backend. Each command runs with both in turn, in a new process, and its CPU time is that of the whole
process, with Python's start. A first round is not counted: it writes the .pyc files, into a folder of the
run's own.
"""

from __future__ import annotations

import resource
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks import costs, processes
from benchmarks.environment import print_progress, summarize_error
from benchmarks.figures import format_number, format_ratio, format_ratio_with_interval, markdown_table, median
from benchmarks.harness import PREPARE_TIMEOUT, Harness

SETUP, CHECK = "`django.setup()`", "`manage.py check`"
MIGRATE, TEST = "`migrate` of a new database", "one empty `TestCase`"
COMMANDS = {
    SETUP: ("-c", "import sys, django; django.setup(); print(len(sys.modules))"),
    CHECK: ("-m", "django", "check"),
    MIGRATE: ("-m", "django", "migrate"),
    TEST: ("-m", "django", "test", "shop.tests"),
}
WITHOUT_APP, WITH_APP = "without", "with"
SETTINGS = {WITHOUT_APP: "shop.settings_without", WITH_APP: "shop.settings_with"}
PROJECT_FILES = {
    "settings_without.py": """\
from benchmarks.project.settings import database
from shop.settings import *

DATABASES = {"default": database(f"sqlite://{BASE_DIR / 'db.sqlite3'}")}
""",
    "settings_with.py": """\
from shop.settings_without import *

INSTALLED_APPS = [*INSTALLED_APPS, "django_backwave"]
TASKS = {"default": {"BACKEND": "django_backwave.BackWaveBackend"}}
""",
    "tests.py": """\
from django.test import TestCase


class Empty(TestCase):
    def test_nothing(self):
        pass
""",
}

METHOD_TEXT = """\
The project is that of `startproject`, with the admin and SQLite.
Each value is the CPU time of a whole process, with warm `.pyc` files."""


def measure(harness: Harness, *, rounds: int) -> list[dict[str, Any]]:
    """Time each command with and without the app. A failure is noted, and skips the remaining rounds."""
    results = []
    with tempfile.TemporaryDirectory(dir=harness.folder) as name:
        folder = Path(name)
        try:
            create_project(folder)
            for turn in range(-1, rounds):
                found = [time_command(folder, command, side) for command in COMMANDS for side in SETTINGS]
                if turn >= 0:
                    results += [{**result, "round": turn} for result in found]
                    ratio = median(overhead_ratios(results[-len(found) :], SETUP, "ms"))
                    print_progress(f"  round {turn + 1}: {SETUP}: {format_ratio(ratio)}")
        except Exception as error:
            harness.add_note(f"The measurement failed: {summarize_error(error)}")
    return results


def create_project(folder: Path) -> None:
    """Write the project."""
    line = ["-m", "django", "startproject", "shop", str(folder)]
    processes.run_python(line, {"DJANGO_SETTINGS_MODULE": ""}, timeout=PREPARE_TIMEOUT)
    for name, text in PROJECT_FILES.items():
        (folder / "shop" / name).write_text(text)


def time_command(folder: Path, command: str, side: str) -> dict[str, Any]:
    """Run one command in the project, which has no database yet."""
    for file in folder.glob("db.sqlite3*"):
        file.unlink()
    environment = {
        "PYTHONPATH": f"{processes.child_environment({})['PYTHONPATH']}:{folder}",
        "DJANGO_SETTINGS_MODULE": SETTINGS[side],
        "PYTHONPYCACHEPREFIX": str(folder / "pyc"),
        "PYTHONDONTWRITEBYTECODE": "",  # containers often set it, and every run would compile the package
    }
    before = children_cpu_seconds()
    output = processes.run_python(COMMANDS[command], environment, timeout=PREPARE_TIMEOUT)
    result = {"case": f"{command} {side}", "ms": (children_cpu_seconds() - before) * 1000}
    return result | ({"modules": int(output)} if command == SETUP else {})


def children_cpu_seconds() -> float:
    """Return the CPU time of our children that have ended, more exactly than /proc has it."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def overhead_ratios(results: Sequence[costs.Result], command: str, key: str) -> Sequence[float | None]:
    """Return each round's figure of a command with the app, as a multiple of that without it."""
    return costs.ratios_by_round(
        results, f"{command} {WITH_APP}", f"{command} {WITHOUT_APP}", lambda result: result[key]
    )


def render_section(results: Sequence[costs.Result]) -> str:
    """Render the description of the method and the table."""
    figures = [(f"{command}, ms", command, "ms") for command in COMMANDS]
    figures.insert(1, ("… modules loaded", SETUP, "modules"))
    rows = [
        (
            name,
            *(
                format_number(costs.case_median(results, f"{command} {side}", key), digits=0)
                for side in SETTINGS
            ),
            format_ratio_with_interval(overhead_ratios(results, command, key)),
        )
        for name, command, key in figures
    ]
    return (
        f"{METHOD_TEXT}\n\n{markdown_table(('a new process', 'without the app', 'with it', 'ratio'), rows)}"
    )
