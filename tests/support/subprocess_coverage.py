"""What `make coverage` needs beyond coverage.py's settings: the lines of processes that a test kills.

SIGKILL leaves no time to write them down, and most workers end that way when their test is over.
In any other run, nothing here has an effect.
"""

from __future__ import annotations

import os
import signal

#: coverage.py hands its settings to subprocesses in this variable.
ACTIVE = "COVERAGE_PROCESS_CONFIG" in os.environ

#: Asks a process to save its lines and to kill itself. Neither the package nor a test uses this signal.
SAVE_AND_DIE = signal.SIGVTALRM if ACTIVE else None

#: Seconds to wait for that. A process that is frozen, or stuck in C code, never answers.
TIME_TO_SAVE = 3.0


def save() -> None:
    """Write down the lines that have run so far, so that no fork of this process writes them again."""
    if ACTIVE:
        import coverage

        if current := coverage.Coverage.current():
            current.save()


def save_when_asked() -> None:
    """Let this process and its forks answer `SAVE_AND_DIE`."""
    if ACTIVE:
        signal.signal(SAVE_AND_DIE, _save_coverage_and_kill_self)


def _save_coverage_and_kill_self(*_: object) -> None:
    try:
        save()
    finally:
        os.kill(os.getpid(), signal.SIGKILL)
