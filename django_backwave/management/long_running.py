"""Helpers shared by the commands that run until they are stopped."""

from collections.abc import Collection
from pathlib import Path

from django.core.management.base import CommandError
from django.db import connections

from django_backwave import system
from django_backwave.store.database.open_transactions import caller_has_transaction
from django_backwave.worker.processes import memory

#: The maximum for ``--max-memory``. It is meant to catch typos, and is not a technical limit.
MAX_MEGABYTES = 2**20


def refuse_open_transaction(aliases: Collection[str | None], *, remedy: str) -> None:
    """Raise CommandError if the caller has a transaction on a connection that the command would close.

    It closes those to ``aliases``, and all that come from a pool.
    """
    for each in connections.all(initialized_only=True):
        would_close = each.alias in aliases or each.settings_dict["OPTIONS"].get("pool")
        if would_close and (each.in_atomic_block or caller_has_transaction(each)):
            raise CommandError(
                f"This command can't run inside a transaction on database {each.alias!r}, such as a "
                f"TestCase's: it closes that connection, and would see no uncommitted rows. {remedy}"
            )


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
