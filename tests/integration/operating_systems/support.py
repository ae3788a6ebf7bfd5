"""A copy of the project, and its commands, each in a console of its own."""

import json
import os
import re
import shutil
import sys
from pathlib import Path

import pytest
from django.db import connection

from tests.support.processes import wait_until

if sys.platform == "win32":
    from tests.integration.operating_systems.windows import Console, Process, write_script
else:
    from tests.integration.operating_systems.posix import Console, Process, write_script

__all__ = [
    "Process",
    "Project",
    "not_on_macos",
    "wait_for_error",
    "wait_for_exit",
    "wait_for_result",
    "write_script",
]

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]

DATABASE_KEYS = "ENGINE", "NAME", "USER", "PASSWORD", "HOST", "PORT", "OPTIONS"

not_on_macos = pytest.mark.skipif(sys.platform == "darwin", reason="needs Linux or Windows")


class Project:
    """Its handlers and the test talk through the files of `shop/notes.py`."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.commands = folder, []
        shutil.copytree(HERE / "project", folder, ignore=shutil.ignore_patterns("__pycache__"))
        (folder / "notes").mkdir()

    def start(self, *arguments: str, **backwave: object) -> "Command":
        """Start `manage.py`, with these entries in the setting BACKWAVE."""
        database = {key: connection.settings_dict[key] for key in DATABASE_KEYS}
        environment = os.environ | {
            "DJANGO_SETTINGS_MODULE": "settings",
            "PYTHONPATH": str(ROOT),
            "SHOP_DATABASE": json.dumps(database),
            "SHOP_BACKWAVE": json.dumps(backwave),
        }
        output = self.folder / f"output{len(self.commands)}.txt"
        self.commands.append(Command(arguments, environment, output))
        return self.commands[-1]

    def worker(self, *arguments: str, **backwave: object) -> "Command":
        return self.start("backwave_worker", *arguments, **backwave)

    def note(self, name: str) -> str:
        """Wait for a handler's note, and return it."""
        path = self.folder / "notes" / name
        wait_until(path.exists, what=f"the note {name}")
        return path.read_text()

    def process(self, name: str) -> Process:
        """Wait for a note with the id of a process, and return that process."""
        return Process(int(self.note(name)))

    def release(self, name: str) -> None:
        """Let the handler go on that waits under this name."""
        (self.folder / "notes" / f"{name}.go").touch()


class Command:
    """A management command, and all that it and its children have written."""

    def __init__(self, arguments: tuple[str, ...], environment: dict[str, str], output: Path) -> None:
        self._arguments, self._output = arguments, output
        with output.open("ab") as file:
            line = [sys.executable, "manage.py", *arguments]
            self.console = Console(line, env=environment, cwd=output.parent, stdout=file, stderr=file)

    def __str__(self) -> str:
        return f"--- {' '.join(self._arguments)} ---\n{self.output}"

    @property
    def output(self) -> str:
        return self._output.read_text("ascii", errors="backslashreplace")

    @property
    def has_exited(self) -> bool:
        return self.console.first.poll() is not None

    def wait_for(self, text: str, *, times: int = 1) -> None:
        """Wait until it has written a text so often."""
        wait_until(lambda: self.output.count(text) >= times or self.has_exited, what=text)
        assert self.output.count(text) >= times, f"It has ended without {text}."

    def process(self) -> Process:
        """Return its interpreter. In a virtual environment on Windows, we have only started a launcher."""
        self.wait_for("manage.py has the id")
        return Process(int(re.search(r"manage.py has the id (\d+)", self.output)[1]))

    def exit_code(self) -> int:
        """Wait for its end."""
        wait_until(lambda: self.has_exited, what="the command's end")
        return self.console.first.returncode

    def stop(self) -> None:
        """Press Ctrl-C, and expect a clean end."""
        self.console.press("Ctrl-C")
        assert self.exit_code() == 0


def wait_for_result(result):
    """Wait for a job's end, and return its result."""
    wait_until(lambda: result.refresh() or result.is_finished, what=f"the end of {result}")
    return result


def wait_for_error(result) -> str:
    """Wait for a job's end, and return the class and the traceback of its last error."""
    error = wait_for_result(result).errors[-1]
    return f"{error.exception_class_path} {error.traceback}"


def wait_for_exit(*processes: Process) -> None:
    wait_until(lambda: all(each.has_exited for each in processes), what="the end of the processes")
