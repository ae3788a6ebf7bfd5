"""The files in which the stand-ins for other firms write down each call, as one line of JSON."""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any


@contextmanager
def exclusive(path: Path) -> Iterator[int]:
    """Open the file for appending, and keep every other process out of it."""
    file = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield file
    finally:
        os.close(file)  # which gives up the lock as well


def read(file: int) -> list[dict[str, Any]]:
    """Return the calls in an open file."""
    lines = os.pread(file, os.fstat(file).st_size, 0).decode().splitlines()
    return [json.loads(line) for line in lines]


def append(file: int, call: dict[str, Any]) -> None:
    """Add a call to an open file, and return when it is on the disk."""
    os.write(file, (json.dumps(call) + "\n").encode())
    os.fsync(file)


def calls(path: Path) -> list[dict[str, Any]]:
    """Return every call so far, in order."""
    if not path.exists():
        return []
    with exclusive(path) as file:
        return read(file)
