"""Finds handlers by importing modules. Module names come from code and settings, never from the database.

The modules are ``jobs`` and ``tasks`` of every installed app, and those listed in ``BACKWAVE["MODULES"]``.
"""

import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from types import ModuleType
from typing import Any

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task
from django.utils.module_loading import module_has_submodule

from django_backwave import conf
from django_backwave.add_ons import CELERY_DISCOVERY_MODULE
from django_backwave.client import registry
from django_backwave.client.arguments.skipped_imports import is_importing_for_annotation
from django_backwave.client.jobs import BackWaveTask, as_backwave_task
from django_backwave.logs import get_logger

# Discovery logs only when an import fails while a job's result is being read, hence the logger's name.
logger = get_logger("results")

#: The modules of an app that may define handlers.
APP_MODULES = ("jobs", "tasks")

#: The modules with the package's own jobs.
BUILTIN_JOB_MODULES = (
    "django_backwave.client.outbox",
    "django_backwave.amqp.sending",
    "django_backwave.amqp.sequences",
)

_lock = threading.RLock()
_discovered_modules: list[str] | None = None  # the modules that ``discover_once`` last imported
_has_discovered = False


def discover(*, builtin: bool = True) -> list[str]:
    """Import every module that may define handlers, and return their names.

    A module that an app does not have is skipped. Raises ImportError, which names the module, if
    one fails while it is imported, or if one of ``BACKWAVE["MODULES"]`` does not exist.
    ``builtin=False`` leaves out the package's own jobs, which import most of the store.
    """
    global _has_discovered
    names = job_module_names()
    for name in (*BUILTIN_JOB_MODULES, *names) if builtin else names:
        _import_job_module(name)
    _has_discovered = True
    return names


def is_module_only_for_annotations() -> bool:
    """Whether the module that is being imported is one that discovery doesn't reach, but an annotation does.

    Its schedules and message handlers don't count: an import for type checkers must start no work.
    """
    return _has_discovered and is_importing_for_annotation.get()


def discover_once() -> None:
    """Run discovery, unless this process has already done so for the same list of modules."""
    global _discovered_modules
    with _lock:
        names = job_module_names()
        if names != _discovered_modules:
            discover()
            _discovered_modules = names


def discover_ignoring_errors() -> None:
    """Run discovery once, ignoring an import error. The system checks report such errors."""
    with suppress(ImportError):
        discover_once()


def name_and_aliases(name: str) -> frozenset[str]:
    """Return a job's name and all its aliases, given any one of them. Runs discovery for an unknown name."""
    if registry.resolve(name) is None:
        discover_ignoring_errors()
    return registry.names_of(name)


def celery_queues() -> set[str]:
    """Return the queues that the Celery app names, or none if discovery fails."""
    if conf.has_celery():
        with suppress(ImportError):
            discover_once()
            return set(import_module(CELERY_DISCOVERY_MODULE).queues())
    return set()


def job_module_names() -> list[str]:
    """Return the modules that discovery imports."""
    extra_modules = conf.value("MODULES")
    if isinstance(extra_modules, str):
        raise ImproperlyConfigured(
            f'BACKWAVE["MODULES"] must be a list of module names, got {extra_modules!r}.'
        )
    return list(
        dict.fromkeys(
            [*_app_modules(), *extra_modules, *([CELERY_DISCOVERY_MODULE] if conf.has_celery() else [])]
        )
    )


def _app_modules() -> Iterator[str]:
    for config in apps.get_app_configs():
        # Skip this package, whose ``jobs`` module defines no handlers.
        if config.module is None or config.name == "django_backwave":
            continue
        for name in APP_MODULES:
            if module_has_submodule(config.module, name):
                yield f"{config.name}.{name}"


def _import_job_module(name: str) -> None:
    try:
        module = import_module(name)
        if name == CELERY_DISCOVERY_MODULE:
            # Register the Celery tasks again each time, because newly imported modules may have added some.
            module.register()
        _register_other_backend_tasks(module)
    except Exception as error:
        what = f"The module {name!r}, which may define jobs,"
        if name == CELERY_DISCOVERY_MODULE:
            what = f"The Celery app {conf.value('CELERY_APP')!r}"
        raise ImportError(
            f"{what} failed while it was imported: {type(error).__name__}: {error}", name=name
        ) from error


def files_in_traceback(error: BaseException) -> list[str]:
    """Return the source files in an error's traceback, and the file of a SyntaxError."""
    files = [frame.filename for frame in traceback.extract_tb(error.__traceback__)]
    return [*files, error.filename] if isinstance(error, SyntaxError) and error.filename else files


def _register_other_backend_tasks(module: ModuleType) -> None:
    """Register tasks defined for other backends, because ``using(backend=...)`` can turn them into jobs."""
    for value in list(vars(module).values()):
        if isinstance(value, Task) and not isinstance(value, BackWaveTask):
            registry.register(as_backwave_task(value))


def task_for_name(name: str) -> BackWaveTask:
    """Return the task for a stored job name, or a placeholder task if its handler no longer exists."""
    task = registry.resolve(name)
    if task is None:
        try:
            discover_once()
        except ImportError:
            logger.warning("action=discover failed; results are read without it", exc_info=True)
        task = registry.resolve(name)
    return task or BackWaveTask.unchecked(func=_placeholder_handler(name), job_name=name)


def _placeholder_handler(name: str) -> Callable[..., Any]:
    def missing_handler(*args: Any, **kwargs: Any) -> None:
        raise LookupError(f"No function here serves the job name {name!r}.")

    missing_handler.__module__, _, missing_handler.__qualname__ = name.rpartition(".")
    missing_handler.__name__ = missing_handler.__qualname__
    return missing_handler
