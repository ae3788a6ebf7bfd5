"""Warns of a likely mistake at the moment when it does harm.

This is for what a release took and ran, and so can't be refused. Each warning names the job and the remedy.
"""

import os
import warnings
from collections.abc import Hashable
from contextvars import ContextVar
from importlib.util import find_spec

from django_backwave.exceptions import LikelyMistake
from django_backwave.logs import get_logger

logger = get_logger("mistakes")

#: Whether the test helpers are loaded. A test run shows Python's warnings, and hides the log.
in_tests = False

#: The name of the job whose handler runs in this context.
running: ContextVar[str] = ContextVar("backwave_running_job", default="")

#: The mistakes that this process has logged.
logged: set[Hashable] = set()
_MOST_REMEMBERED = 10_000

#: A warning points to the first frame outside of these folders, which is the application's line.
_NOT_THE_CALLER = tuple(
    folder + os.sep
    for package in ("django_backwave", "django", "django_tasks", "asgiref")
    if (spec := find_spec(package)) is not None
    for folder in spec.submodule_search_locations or ()
)


def warn(kind: str, name: str, text: str, *, about: Hashable = None) -> None:
    """Log a mistake in the application's code, and in tests also issue ``LikelyMistake``.

    A test's filter may make that an exception, so call this before a write or after it, not in the middle.
    The arguments are those of ``log``.
    """
    log(kind, name, text, about=about)
    if in_tests:
        warnings.warn(text, LikelyMistake, skip_file_prefixes=_NOT_THE_CALLER)


def log(kind: str, name: str, text: str, *, about: Hashable = None) -> None:
    """Only log a mistake, for the worker's own threads, in which nothing may raise.

    Args:
        kind: A word or two for the sort of mistake, such as ``failed_key``.
        name: The job's name, or an empty string if the mistake concerns no single one.
        text: Whole sentences that name the job, what happens to it, and the remedy. No arguments of a job.
        about: A process logs one line for each ``kind``, ``name`` and ``about``, such as a job's id.
    """
    if (kind, name, about) in logged:
        return
    if len(logged) >= _MOST_REMEMBERED:
        logged.clear()
    logged.add((kind, name, about))
    logger.warning("action=likely_mistake kind=%s name=%s: %s", kind, name or "-", text)
