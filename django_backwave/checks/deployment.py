"""Checks for ``manage.py check --deploy``: settings that suit only development."""

from typing import Any

from django.core.checks import CheckMessage, Warning
from django.tasks import task_backends

from django_backwave import conf

#: Django's backends that don't store tasks, each with a description for the warning.
DEVELOPMENT_BACKENDS = {
    "django.tasks.backends.immediate.ImmediateBackend": "runs tasks inside the request",
    "django.tasks.backends.dummy.DummyBackend": "never runs a task",
}


def check_deployment(**_: Any) -> list[CheckMessage]:
    """Report a forgotten ImmediateBackend or DummyBackend (W005)."""
    return [
        Warning(
            f"TASKS[{alias!r}] is {entry['BACKEND']}, which {DEVELOPMENT_BACKENDS[entry['BACKEND']]}.",
            hint='Set its BACKEND to "django_backwave.BackWaveBackend".',
            id="django_backwave.W005",
        )
        for alias, entry in task_backends.settings.items()
        if entry.get("BACKEND") in DEVELOPMENT_BACKENDS and conf.has_tasks_setting()
    ]
