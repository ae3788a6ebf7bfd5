"""Checks for projects that use Django's tasks: options for single tasks, and the backport's signals."""

import sys
from collections.abc import Iterator
from difflib import get_close_matches

from django.core.checks import CheckMessage, Info, Warning
from django.tasks import signals

from django_backwave.base.task_receivers import project_receivers, receiver_path
from django_backwave.checks.settings import backwave_backend_options
from django_backwave.client import registry
from django_backwave.client.backend_lookup import DEFAULT_BACKEND, default_backend
from django_backwave.client.backend_options import entry_matches

_BACKPORT = "django_tasks"


def check_task_entries() -> Iterator[CheckMessage]:
    """Report the entries of ``OPTIONS["tasks"]`` that match no task (W044). Call this after discovery.

    That is only a warning, because services with different apps may share their settings.
    """
    for alias, options in backwave_backend_options():
        entries = options.get("tasks") if isinstance(options, dict) else None
        if not isinstance(entries, dict):
            continue  # ``check_options`` reports an invalid value
        names = _job_names_of_backend(alias)
        for entry in entries:
            if isinstance(entry, str) and not any(entry_matches(entry, name) for name in names):
                closest = get_close_matches(entry, names, n=1)
                yield Warning(
                    f"TASKS[{alias!r}]['OPTIONS']['tasks'] has {entry!r}, which matches no task of that "
                    "backend.",
                    hint=f"Did you mean {closest[0]!r}?"
                    if closest
                    else "Write a job name, such as 'shop.tasks.add', or a pattern, such as 'shop.tasks.*'.",
                    id="django_backwave.W044",
                )


def _job_names_of_backend(alias: str) -> list[str]:
    aliases = {alias, DEFAULT_BACKEND} if default_backend().alias == alias else {alias}
    return [task.job_name for task in registry.tasks() if task.backend in aliases and not task.is_celery]


def check_backport_receivers() -> Iterator[CheckMessage]:
    """Report receivers of the backport's signals, which jobs don't send (I001).

    That is only information, because the receivers may serve another backend, which sends those signals.
    """
    backport_signals = sys.modules.get(f"{_BACKPORT}.signals")
    for name in ("task_enqueued", "task_started", "task_finished"):
        sent, backported = getattr(signals, name), getattr(backport_signals, name, None)
        if backported is None or backported is sent:
            continue
        connected = project_receivers(sent)
        paths = [receiver_path(each) for each in project_receivers(backported) if each not in connected]
        if paths := [path for path in paths if not path.startswith(f"{_BACKPORT}.")]:
            yield Info(
                f"Jobs send Django's own {name}, and not that of the backport {_BACKPORT}. So these "
                f"receivers are not called for them: {', '.join(paths)}.",
                hint=f"Import {name} from django.tasks.signals.",
                id="django_backwave.I001",
            )
