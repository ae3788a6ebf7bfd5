"""Helpers shared by the commands that run until they are stopped."""

from pathlib import Path

from django.core.management.base import CommandError

from django_backwave import system
from django_backwave.worker.processes import memory

#: The maximum for ``--max-memory``. It is meant to catch typos, and is not a technical limit.
MAX_MEGABYTES = 2**20


def check_heartbeat_file(path: Path | None) -> None:
    """Raise CommandError if the file can't be touched."""
    try:
        if path is not None:
            path.touch()
    except OSError as error:
        raise CommandError(f"The heartbeat file {path} cannot be touched: {error.strerror}.") from error


def validate_memory_limit(megabytes: int | None) -> int | None:
    """Convert ``--max-memory`` to bytes. Raises CommandError if the process already uses that much."""
    if megabytes is None:
        return None
    now = system.resident_bytes() / memory.MEGABYTE
    if now >= megabytes:
        raise CommandError(
            f"--max-memory {megabytes} is too little: this process has {now:.0f} MB before its first job. "
            "Give it twice as much, or more."
        )
    return megabytes * memory.MEGABYTE
