"""What the commands share that run until they are stopped."""

import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from django.utils.autoreload import autoreload_started, run_with_reloader

from django_backwave.worker.processes import memory

#: Seconds that a handler may go on when code has changed, before it is told to stop.
RELOAD_PATIENCE = 2.0

#: A bound that only a slip of the hand exceeds.
MOST_MEGABYTES = 2**20


def try_heartbeat_file(path: Path | None) -> None:
    """Raise CommandError if the file can't be touched."""
    try:
        if path is not None:
            path.touch()
    except OSError as error:
        raise CommandError(f"The heartbeat file {path} cannot be touched: {error.strerror}.") from error


def log_to_console(verbosity: int) -> None:
    """Show our log lines on stderr, unless the project has set up a place for them."""
    logger = logging.getLogger("django_backwave")
    levels = {0: logging.ERROR, 1: logging.INFO}
    if logger.level == logging.NOTSET:
        logger.setLevel(levels.get(verbosity, logging.DEBUG))
    if not logger.hasHandlers():
        handler = logging.StreamHandler()
        handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
        logger.addHandler(handler)


def enough_memory(megabytes: int | None) -> int | None:
    """Return the limit in bytes; CommandError if the process has reached it already."""
    if megabytes is None:
        return None
    now = memory.resident() / memory.MEGABYTE
    if now >= megabytes:
        raise CommandError(
            f"--max-memory {megabytes} is too little: this process has {now:.0f} MB before its first job. "
            "Give it twice as much, or more."
        )
    return megabytes * memory.MEGABYTE


def reloading(run: Callable[[], None], stop: Callable[[], None]) -> None:
    """Call ``run`` in a process that is replaced when code changes; ``stop`` is called before that."""
    if not settings.DEBUG:
        raise CommandError("--reload is for development: it needs DEBUG = True.")

    def watched() -> None:
        try:
            run()
        except ImportError as error:
            # The reloader goes by the error to watch the broken file, and discovery's own names none.
            raise error.__cause__ or error from None

    autoreload_started.connect(_survive_imports)
    try:
        run_with_reloader(watched)
    finally:
        stop()


def _survive_imports(sender: Any, **_: Any) -> None:
    """Make Django's reloader list its files again if a module leaves ``sys.modules`` while it does so.

    An import that fails in another thread does that, and the reloader would end with KeyError.
    """
    watched_files = sender.watched_files

    def listed(*args: Any, **kwargs: Any) -> list[Path]:
        for _ in range(5):
            with suppress(KeyError):
                return list(watched_files(*args, **kwargs))
        return list(watched_files(*args, **kwargs))

    sender.watched_files = listed
