"""Keeps the worker's log alive: by default ``dictConfig`` and ``fileConfig`` disable all other loggers."""

import logging
import threading
from collections.abc import Callable, Iterable

from django_backwave.logs import get_logger

logger = get_logger("worker")

#: Our loggers, and those with which Django reports failed jobs and broken receivers.
_NAMES = ("django_backwave", "django.tasks", "django_tasks", "django.dispatch")


class Loggers:
    """The loggers that are enabled now. One that the project's settings have disabled stays so."""

    def __init__(self) -> None:
        names = [name for name in list(logging.root.manager.loggerDict) if name.startswith(_NAMES)]
        self._enabled = [each for each in map(logging.getLogger, names) if not each.disabled]
        self._first = threading.Lock()

    def restore(self, suspects: Callable[[], Iterable[str]]) -> None:
        """Enable them again, and name the suspects the first time. Safe from any thread."""
        disabled = [each for each in self._enabled if each.disabled]
        for each in disabled:
            each.disabled = False
        if disabled and self._first.acquire(blocking=False):
            logger.warning(
                "action=loggers_restored by=%s: a logging configuration disabled the worker's loggers. Give "
                "it disable_existing_loggers=False",
                ",".join(sorted(set(suspects()))) or "unknown",
            )
