"""Warns of a misspelt queue or job name, with which a test would pass because nothing matches."""

import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from django.conf import settings

from django_backwave import mistakes
from django_backwave.checks import sources
from django_backwave.client import discovery, registry
from django_backwave.compat import DEFAULT_TASK_QUEUE_NAME
from django_backwave.core.user_input import exact_name, text_in
from django_backwave.models import Job
from django_backwave.operations.names import declared_queues


def check_queue(queue: str, aliases: list[str], *, of_using: bool = False) -> None:
    """Warn unless code, settings or a job has this queue. ``of_using``: the test's own ``using()`` has it."""
    queue, known = text_in(queue), {DEFAULT_TASK_QUEUE_NAME, *map(text_in, declared_queues())}
    # A queue that only ``using()`` names may rightly be empty, so the source has to tell.
    given = rf"queue_name\s*=\s*[\"']{re.escape(queue)}[\"']"
    if queue not in known and (of_using or not _in_source(given, of_tests=True)):
        _check("queue", queue, known, aliases, 'list it in "QUEUES" of TASKS')


def check_job_name(name: str, aliases: list[str]) -> None:
    """Warn unless code or a job has this name."""
    discovery.discover_if_possible()
    if registry.resolve(name) is None:
        _check("name", name, set(registry.served_names()), aliases, "pass the job itself")


def _check(column: str, text: str, known: set[str], aliases: list[str], otherwise: str) -> None:
    if _in_source(rf"[\"']{re.escape(text)}[\"']") or text.startswith(_prefixes()):
        return
    stored = Job.objects.order_by().values_list(column, flat=True).distinct()
    name = exact_name(text, known.union(*(stored.using(alias) for alias in aliases)))
    if not name.known:
        advice = f"Did you mean {name.nearest!r}?" if name.nearest else "Check the spelling."
        mistakes.warn(
            "unknown_name",
            "",
            f"Neither a job nor the project's code has the {column} {text!r}, so this test helper finds "
            f"nothing. {advice} If it is right, {otherwise}.",
            about=text,
        )


def _in_source(pattern: str, *, of_tests: bool = False) -> bool:
    return any(re.search(pattern, text) for text in _texts(of_tests=of_tests))


def _prefixes() -> tuple[str, ...]:
    """Return how the queues begin whose names the code computes, as in ``queue_name=f"shop-{id}"``."""
    pattern = r"queue\w*\s*=\s*f[\"']([^\"'{]+)\{"
    return tuple(found for text in _texts(of_tests=False) for found in re.findall(pattern, text))


def _texts(*, of_tests: bool) -> Iterator[str]:
    """Yield the sources of the loaded tests, or else of the apps and of all other loaded code."""
    for name, module in list(sys.modules.items()):
        if sources.is_test(name) == of_tests and name.partition(".")[0] not in sys.stdlib_module_names:
            yield _own_text(getattr(module, "__dict__", {}).get("__file__"))
    if not of_tests:
        yield from _app_texts(*settings.INSTALLED_APPS)


@cache
def _app_texts(*installed: str) -> list[str]:
    return [text for _, text in sources.app_sources()]


@cache
def _own_text(file: str | None) -> str:
    with suppress(OSError):
        if file and file.endswith(".py") and sources.is_own(Path(file)):
            return Path(file).read_text(encoding="utf-8", errors="replace")
    return ""
