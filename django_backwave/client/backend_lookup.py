"""Finds the BackWave backends in TASKS. A marker class identifies them without importing ``backend.py``."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import TYPE_CHECKING, TypeGuard, cast

from django.tasks import task_backends
from django.utils.module_loading import import_string

from django_backwave.base.task_types import AnyTask

if TYPE_CHECKING:
    from django_backwave.client.backend import BackWaveBackend

#: The placeholder alias for a job that names no backend. It resolves to the first BackWave backend in TASKS.
#: If TASKS has none, it resolves to a fallback backend that allows every queue.
DEFAULT_BACKEND = "(backwave)"


class BackendMarker:
    """A base class of ``BackWaveBackend``, by which that class and its subclasses are recognised."""


def is_backwave_backend(backend: object) -> TypeGuard[BackWaveBackend]:
    """Return whether a backend is a ``BackWaveBackend``."""
    return isinstance(backend, BackendMarker)


def default_backend() -> BackWaveBackend:
    """Return the first BackWave backend in TASKS, or else a fallback backend that allows every queue."""
    return next(backwave_backends(), None) or _fallback_backend()


def backend_for(task: AnyTask, queue: str | None = None) -> BackWaveBackend:
    """Return the task's backend if it is a BackWave backend, or else the default BackWave backend.

    A job's row doesn't record the backend that enqueued it. So if the chosen backend doesn't allow the job's
    ``queue``, this returns another BackWave backend that lists the queue, if there is one.
    """
    backend = task.get_backend()
    own = backend if is_backwave_backend(backend) else default_backend()
    if queue is None or not own.queues or queue in own.queues:
        return own
    return next((one for one in backwave_backends() if queue in one.queues), own)


def backend_by_alias(alias: str) -> BackWaveBackend:
    """Return the BackWave backend with this alias, or the default backend if TASKS no longer has it."""
    if alias in task_backends.settings:
        backend = task_backends[alias]
        if is_backwave_backend(backend):
            return backend
    return default_backend()


def backwave_backends() -> Iterator[BackWaveBackend]:
    """Yield the BackWave backends in TASKS, in their order."""
    for alias in task_backends:
        if _is_backwave_backend_path(task_backends.settings[alias].get("BACKEND", "")):
            yield cast("BackWaveBackend", task_backends[alias])


def _is_backwave_backend_path(path: str) -> bool:
    if path in ("django_backwave.BackWaveBackend", "django_backwave.backend.BackWaveBackend"):
        return True
    try:
        found = import_string(path)
    except Exception:
        return False  # Django's system check reports the broken path
    return isinstance(found, type) and issubclass(found, BackendMarker)


@cache
def _fallback_backend() -> BackWaveBackend:
    # Imported by its dotted path, in the same way as Django loads the backends in TASKS.
    return cast(
        "BackWaveBackend", import_string("django_backwave.BackWaveBackend")(DEFAULT_BACKEND, {"QUEUES": []})
    )
