"""Finds the BackWave backends in TASKS. A marker class identifies them without importing ``backend.py``."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import TYPE_CHECKING, TypeGuard, cast

from django.utils.module_loading import import_string

from django_backwave.compat import AnyTask, task_backends

if TYPE_CHECKING:
    from django_backwave.client.backend import BackWaveBackend

#: The backend alias of a job that names no backend. It resolves to the first BackWave backend in TASKS, or
#: else to an implicit backend that allows every queue.
OURS = "(backwave)"


class Marked:
    """A base class of ``BackWaveBackend``, by which that class and its subclasses are recognised."""


def is_ours(backend: object) -> TypeGuard[BackWaveBackend]:
    """Return whether a backend is a ``BackWaveBackend``."""
    return isinstance(backend, Marked)


def first_of_ours() -> BackWaveBackend:
    """Return the first BackWave backend in TASKS, or else an implicit backend that allows every queue."""
    return next(_all_of_ours(), None) or _implicit()


def backend_for(task: AnyTask, queue: str | None = None) -> BackWaveBackend:
    """Return the task's backend if it is a BackWave backend, or else the default BackWave backend.

    Rows don't record which backend wrote them. So if ``queue`` is given and that backend doesn't allow the
    queue, a backend that lists the queue is preferred.
    """
    backend = task.get_backend()
    own = backend if is_ours(backend) else first_of_ours()
    if queue is None or not own.queues or queue in own.queues:
        return own
    return next((one for one in _all_of_ours() if queue in one.queues), own)


def by_alias(alias: str) -> BackWaveBackend:
    """Return the BackWave backend with this alias, or the default backend if TASKS no longer has it."""
    if alias in task_backends.settings:
        backend = task_backends[alias]
        if is_ours(backend):
            return backend
    return first_of_ours()


def _all_of_ours() -> Iterator[BackWaveBackend]:
    for alias in task_backends:
        if _names_ours(task_backends.settings[alias].get("BACKEND", "")):
            yield cast("BackWaveBackend", task_backends[alias])


def _names_ours(path: str) -> bool:
    if path in ("django_backwave.BackWaveBackend", "django_backwave.backend.BackWaveBackend"):
        return True
    try:
        found = import_string(path)
    except Exception:
        return False  # Django's system check reports the broken path
    return isinstance(found, type) and issubclass(found, Marked)


@cache
def _implicit() -> BackWaveBackend:
    # Imported by its dotted path, in the same way as Django loads the backends in TASKS.
    return cast("BackWaveBackend", import_string("django_backwave.BackWaveBackend")(OURS, {"QUEUES": []}))
