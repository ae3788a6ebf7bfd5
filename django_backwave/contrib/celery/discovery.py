"""Imports the app's tasks as Celery's worker does, and registers a job for each."""

from importlib import import_module

from django_backwave import conf
from django_backwave.client import registry
from django_backwave.contrib.celery import definitions, private_api, project
from django_backwave.exceptions import DuplicateJobName


def register() -> None:
    """Register the tasks that the app has by now. Raises what their modules raise, and InvalidJob."""
    app = project.app()
    with private_api.same_current_app(), private_api.without_django_setup():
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
        # Celery's own tasks, such as celery.chord_unlock, don't belong in lists of the project's jobs.
        job = definitions.of(name).job
        (registry.register_builtin if name.startswith("celery.") and not job.limit else registry.register)(
            job
        )
    if conf.value("CELERY_BEAT"):
        from django_backwave.contrib.celery import beat  # noqa: F401 - importing declares the schedules


def queues() -> set[str]:
    """Return the queues that the app's settings and tasks name."""
    return project.declared_queues() | project.routed_queues()
