"""The environment for a process that runs this one's command line again."""

import os
from contextlib import suppress
from pathlib import Path

from django_backwave import _EARLY_ENVIRONMENT

_FILE = Path("/proc/self/environ")


def starting_environment() -> dict[str, str]:
    """Return the variables with which this process was started.

    The new process repeats the imports. With ``os.environ`` it would miss what they have removed, and have
    twice what they append. Without ``/proc``, only the changes since this package's import can be left out.
    """
    with suppress(OSError):
        entries = [each.partition("=") for each in os.fsdecode(_FILE.read_bytes()).split("\0")[:-1]]
        if entries and all(name and sign for name, sign, _ in entries):  # setproctitle overwrites them
            return {name: value for name, _, value in reversed(entries)}  # the first wins, as in os.environ
    return dict(_EARLY_ENVIRONMENT)
