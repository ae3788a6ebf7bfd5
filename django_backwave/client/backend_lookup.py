"""Which backends in TASKS are ours, known by a mark: what they are made of need not be imported for that."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import TYPE_CHECKING, TypeGuard, cast

from django.utils.module_loading import import_string

from django_backwave.compat import AnyTask, task_backends

if TYPE_CHECKING:
    from django_backwave.client.backend import BackWaveBackend

#: The backend of a job that names none: the first in TASKS that is ours, else one that needs no
#: entry there and allows every queue.
OURS = "(backwave)"


class Marked:
    """The mark: ``BackWaveBackend`` has it, and so has whatever is derived from that."""


def is_ours(backend: object) -> TypeGuard[BackWaveBackend]:
    """Return whether a backend writes jobs."""
    return isinstance(backend, Marked)


def first_of_ours() -> BackWaveBackend:
    """Return the first backend in TASKS that is ours, else one that allows every queue."""
    return next(_all_of_ours(), None) or _implicit()


def backend_for(task: AnyTask, queue: str | None = None) -> BackWaveBackend:
    """Return the task's own backend if that is ours, else the first of ours.

    With a queue: the one that most likely wrote a job in it, which no row says: never an alias that does not
    have the queue, while another one has it.
    """
    backend = task.get_backend()
    own = backend if is_ours(backend) else first_of_ours()
    if queue is None or not own.queues or queue in own.queues:
        return own
    return next((one for one in _all_of_ours() if queue in one.queues), own)


def by_alias(alias: str) -> BackWaveBackend:
    """Return our backend of this alias; the first of ours if it has left the settings."""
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
        return False  # Django's own check reports what is wrong with it
    return isinstance(found, type) and issubclass(found, Marked)


@cache
def _implicit() -> BackWaveBackend:
    # By name, as Django makes those that TASKS names.
    return cast("BackWaveBackend", import_string("django_backwave.BackWaveBackend")(OURS, {"QUEUES": []}))
