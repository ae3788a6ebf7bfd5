"""A command in a terminal, where a worker prints other lines than into a pipe."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import threading
from contextlib import suppress
from pathlib import Path

from tests.support.processes import wait_until


class Terminal:
    """Runs a command, and keeps all that it prints."""

    def __init__(self, command: str, folder: Path, user: dict[str, str]) -> None:
        self._screen, theirs = os.openpty()
        self._process = subprocess.Popen(
            ["sh", "-c", f"exec {command}"],
            cwd=folder,
            env=user,
            stdin=subprocess.DEVNULL,
            stdout=theirs,
            stderr=theirs,
            process_group=0,
        )
        os.close(theirs)
        self._bytes = b""
        self._seen = 0
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    @property
    def printed(self) -> str:
        """All output so far, without colours."""
        return re.sub(r"\x1b\[[\d;]*m", "", self._bytes.decode(errors="replace"))

    def wait_for(self, shown: str) -> None:
        """Wait for an output that a page shows, after the one that was waited for last."""
        found = wait_until(
            lambda: re.compile(output_pattern(shown)).search(normalize_output(self.printed), self._seen),
            what=lambda: f"{self.printed}\nThe page shows:\n{shown}",
        )
        assert found
        self._seen = found.end()

    def wait(self) -> int:
        """Wait for the end, and return the exit code."""
        try:
            return self._process.wait(120)
        finally:
            if self._process.poll() is None:
                os.killpg(self._process.pid, signal.SIGKILL)
            self._reader.join(10)

    def press_ctrl_c(self) -> int:
        """Stop the command unless it has ended, and return the exit code."""
        if self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGINT)
        return self.wait()

    def _read(self) -> None:
        with suppress(OSError):  # Linux reports the end of a terminal as an error
            while more := os.read(self._screen, 65536):
                self._bytes += more
        os.close(self._screen)


def output_pattern(shown: str) -> str:
    """Return the pattern of an output as the page shows it, where … stands for anything.

    Each later part is taken where it first stands, so a search that fails doesn't try every other place.
    """
    first, *later = [re.escape(part) for part in map(normalize_output, shown.split("…")) if part] or [""]
    return first + "".join(f"(?>.*?{part})" for part in later)


def normalize_output(text: str) -> str:
    """Return a text with one space for all white space between words, without what Django adds under DEBUG.

    Those lines come from a thread of their own, so their place among the others is chance.
    """
    return " ".join(re.sub(r"Task id=.*\n?", "", text).split())
