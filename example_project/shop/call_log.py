"""The JSON Lines files in which the fake gateway and carrier log their calls."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from shop.file_lock import open_locked


def read(file: int) -> list[dict[str, Any]]:
    """Return the calls in an open file."""
    os.lseek(file, 0, os.SEEK_SET)
    lines = os.read(file, os.fstat(file).st_size).decode().splitlines()
    return [json.loads(line) for line in lines]


def append(file: int, call: dict[str, Any]) -> None:
    """Add a call to an open file, and return when it is on the disk."""
    os.write(file, (json.dumps(call) + "\n").encode())
    os.fsync(file)


def calls(path: Path) -> list[dict[str, Any]]:
    """Return every call so far, in order."""
    if not path.exists():
        return []
    with open_locked(path) as file:
        return read(file)
