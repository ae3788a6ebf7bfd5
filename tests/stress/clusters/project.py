"""Runs the project in `ledger` against a cluster."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.stress.chaos import journals
from tests.support.processes import Process

DJANGO, LEDGER = [sys.executable, "-m", "django"], [sys.executable, "-m", "tests.stress.clusters.ledger"]


class Project:
    """The project with these DATABASES; projects with one `folder` share their notes."""

    def __init__(self, folder: Path, **databases: dict[str, Any]) -> None:
        self.gate, self._notes = folder / "gate", folder / "notes.jsonl"
        self._environment = {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "tests.stress.clusters.ledger.settings",
            "LEDGER_DATABASES": json.dumps(databases),
            "LEDGER_NOTES": str(self._notes),
        }

    def notes(self, what: str | None = None) -> list[dict[str, Any]]:
        """Return what the processes have noted so far, or one kind of it."""
        return [note for note in journals.read(self._notes) if what in (None, note["what"])]

    def migrate(self) -> None:
        """Make the tables."""
        self._run([*DJANGO, "migrate", "--run-syncdb"])

    def call(self, name: str) -> Any:
        """Call a function of the project, and return its result."""
        return json.loads(self._run([*LEDGER, name, "[]"]))

    def writers(self) -> list[str]:
        """Return the severities with which the doctor speaks of writers."""
        said = self._run([*DJANGO, "backwave_doctor", "--json"], any_code=True)
        return [each["severity"] for each in json.loads(said)["checks"] if each["check"] == "writers"]

    @contextmanager
    def worker(self) -> Iterator[Process]:
        """Run a worker, and wait until it has started."""
        with self._process([*DJANGO, "backwave_worker", "--concurrency=3", "--poll=0.5"]) as process:
            process.wait_for("action=worker_started")
            yield process

    @contextmanager
    def customer(self, name: str, orders: int) -> Iterator[Process]:
        """Run a process that places orders."""
        with self._process([*LEDGER, "orders.place", json.dumps([name, orders, str(self.gate)])]) as process:
            yield process

    def _run(self, command: list[str], *, any_code: bool = False) -> str:
        done = subprocess.run(command, env=self._environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0 or (any_code and done.stdout), done.stderr
        return done.stdout

    @contextmanager
    def _process(self, command: list[str]) -> Iterator[Process]:
        process = Process(command, self._environment)
        try:
            yield process
        except BaseException as error:
            troubles = [line for line in process.lines if " INFO " not in line]
            error.add_note(f"--- {' '.join(command[2:])} ---\n{''.join(troubles[-30:])}")
            raise
        finally:
            process.end()
