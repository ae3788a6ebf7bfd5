"""Follows a page as its reader does: writes its files, runs its commands and compares their output."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from tests.docs.code_blocks import DOCS, CodeBlock, code_blocks
from tests.docs.terminal import Terminal, normalize_output, output_pattern
from tests.integration.example.shop_process import is_listening
from tests.support.ports import free_port
from tests.support.processes import wait_until

# The environment is that of the tests, and the package that of this checkout.
SKIPPED_COMMANDS = {
    "python -m venv .venv",
    ". .venv/bin/activate",
    "python -m pip install ../django-backwave",
}
WARNINGS_AS_ERRORS, CHECK_COMMAND = {"PYTHONWARNINGS": "error"}, "python manage.py check --fail-level WARNING"
QUICKSTART_BLOCKS = list(code_blocks(DOCS / "quickstart.md"))


def write_block(block: CodeBlock, folder: Path) -> None:
    """Write a block into the file of its caption, or add it at the end."""
    name, _, how = block.caption.partition(" ")
    with (folder / name).open("a" if how.startswith("(at the end") else "w") as file:
        file.write(f"\n{block.code}")


def console_commands(code: str) -> list[tuple[str, str]]:
    """Return each command of a console with the output that is shown below it."""
    parts = re.split(r"^\$ (.*)\n", code, flags=re.MULTILINE)[1:]
    return list(zip(parts[::2], parts[1::2], strict=True))


def run_in_terminal(command: str, shown: str, folder: Path, user: dict[str, str]) -> bool:
    """Run a page's command in a terminal and compare what it prints; return whether it is to be run."""
    if command in SKIPPED_COMMANDS:
        return False
    if command.endswith("--with runserver"):
        terminal = start_worker_and_server(command, shown, folder, user)
        assert terminal.press_ctrl_c() == 0, terminal.printed
    else:
        terminal = Terminal(command, folder, user)
        assert_output_matches(command, shown, terminal.wait(), terminal.printed)
    return True


def run_shell_line(command: str, shown: str, folder: Path, user: dict[str, str]) -> None:
    """Run a line of a shell script and compare what it prints."""
    done = subprocess.run(
        ["sh", "-c", command],
        cwd=folder,
        env=user,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=400,
    )
    assert_output_matches(command, shown, done.returncode, done.stdout)


def assert_output_matches(command: str, shown: str, code: int, printed: str) -> None:
    expected_to_fail = "Error" in shown

    assert bool(code) is expected_to_fail, f"$ {command}\n{printed}"
    assert "likely_mistake" not in printed, f"$ {command}\n{printed}"
    assert re.search(output_pattern(shown), normalize_output(printed)), (
        f"$ {command}\n{printed}\nThe page shows:\n{shown}"
    )


def start_worker_and_server(command: str, shown: str, folder: Path, user: dict[str, str]) -> Terminal:
    """Start a worker with a web server, on a port that is free, and wait until both are up."""
    port = free_port()
    command = command.replace("runserver", f"'runserver {port}'")
    command = command.replace("mysite.wsgi", f"mysite.wsgi --bind 127.0.0.1:{port}")
    terminal = Terminal(command, folder, user)
    try:
        terminal.wait_for(shown)
        wait_until(lambda: is_listening(port), what=lambda: terminal.printed)
    except BaseException:
        terminal.press_ctrl_c()
        raise
    return terminal


def user_environment(bin_folder: Path) -> dict[str, str]:
    """Return a user's environment with the interpreter in this folder."""
    ours = ("BACKWAVE_", "DJANGO_", "PYTEST_", "PYTHONPATH", "GIT_")
    kept = {name: value for name, value in os.environ.items() if not name.startswith(ours)}
    path = f"{bin_folder}{os.pathsep}{os.environ.get('PATH', '')}"
    return {**kept, "PATH": path, "NO_COLOR": "1", "PYTHONUNBUFFERED": "1"}
