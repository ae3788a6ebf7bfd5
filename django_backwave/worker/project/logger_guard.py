"""Re-enables the worker's loggers after ``dictConfig`` or ``fileConfig``, which disable them by default."""

import logging
import threading
from collections.abc import Callable, Iterable

from django_backwave.logs import get_logger

logger = get_logger("worker")

#: This package's loggers, and the loggers with which Django reports failed jobs and broken receivers.
GUARDED_PREFIXES = ("django_backwave", "django.tasks", "django.dispatch")


class LoggerGuard:
    """Remembers which loggers are enabled at creation. Loggers that the settings disable stay disabled."""

    def __init__(self) -> None:
        names = [name for name in list(logging.root.manager.loggerDict) if name.startswith(GUARDED_PREFIXES)]
        self._enabled = [each for each in map(logging.getLogger, names) if not each.disabled]
        self._warn_once = threading.Lock()

    def reenable_loggers(self, suspects: Callable[[], Iterable[str]]) -> None:
        """Re-enable any disabled loggers. Thread-safe.

        The first time, log a warning with the names of the jobs that may be to blame, from ``suspects()``.
        """
        disabled = [each for each in self._enabled if each.disabled]
        for each in disabled:
            each.disabled = False
        if disabled and self._warn_once.acquire(blocking=False):
            logger.warning(
                "action=loggers_restored by=%s: a logging configuration disabled the worker's loggers. Give "
                "it disable_existing_loggers=False",
                ",".join(sorted(set(suspects()))) or "unknown",
            )
