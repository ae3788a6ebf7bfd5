"""Checks of jobs with ``process=True``."""

from contextlib import suppress
from typing import Any

from django.core.checks import CheckMessage, Warning

from django_backwave import system
from django_backwave.client import discovery, registry


def check_runners(**_: Any) -> list[CheckMessage]:
    """Report a ``max_memory`` that this system can't enforce (W021)."""
    if system.MEASURES_OTHERS:
        return []
    with suppress(Exception):  # other checks report it
        discovery.discover_once()
    names = [task.job_name for task in registry.tasks() if task.max_memory is not None]
    if not names:
        return []
    return [
        Warning(
            f"max_memory works only on Linux and Windows, so here it doesn't limit {', '.join(names)}.",
            hint="Run the workers on Linux. If they do, and this is a machine for development, add this "
            "check to SILENCED_SYSTEM_CHECKS.",
            id="django_backwave.W021",
        )
    ]
