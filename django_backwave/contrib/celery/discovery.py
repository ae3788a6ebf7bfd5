"""Imports the app's tasks as Celery's worker does, and registers a job for each."""

from collections.abc import Callable
from importlib import import_module
from typing import Any

from django_backwave import conf
from django_backwave.client import registry
from django_backwave.client.context import JobContext
from django_backwave.contrib.celery import definitions, private_api, project
from django_backwave.exceptions import DuplicateJobName


def register() -> None:
    """Import the app's tasks and register a job for each. Raises InvalidJob, and any error of an import."""
    app = project.app()
    with private_api.preserve_current_app(), private_api.without_django_setup():
        app.loader.import_default_modules()
        for module in project.flags.get("modules", ()):
            import_module(module)
        app.finalize()
    for name in list(app.tasks):
        if (known := registry.resolve(name)) is not None and not known.is_celery:
            raise DuplicateJobName(
                f"{name!r} names both a Celery task and the job {known.module_path}. Give the job another "
                "name: @job(name=...)."
            )
        job = definitions.definition_by_name(name).job
        if known is not None and known == job.with_checked(func=known.func):
            continue  # discovery runs several times, and each replacement copies the whole registry
        job = job.with_checked(func=_make_handler(name))
        # Celery's own tasks, such as celery.chord_unlock, don't belong in lists of the project's jobs.
        if name.startswith("celery.") and not job.limit:
            registry.register_builtin(job)
        else:
            registry.register(job)
    if conf.value("CELERY_BEAT"):
        from django_backwave.contrib.celery import beat  # noqa: F401 - importing declares the schedules


def _make_handler(name: str) -> Callable[..., Any]:
    def handler(context: JobContext, args: str, kwargs: str, message: str, lane: str | None = None) -> Any:
        # Imported late, so that checks and commands don't load the worker's code.
        from django_backwave.contrib.celery.task_execution import run

        return run(context, name, message)

    return handler


def queues() -> set[str]:
    """Return the queues that the app's settings and tasks name."""
    return project.declared_queues() | project.routed_queues()
