"""Makes the test project a Celery project for one test, and takes all of that back."""

import os
from importlib import import_module
from unittest import mock

import pytest

from django_backwave import apps, audience
from django_backwave.client import declarations, discovery, registry


@pytest.fixture(scope="session")
def folder(tmp_path_factory):
    os.environ["BACKWAVE_TEST_CELERY_FOLDER"] = str(tmp_path_factory.mktemp("celery"))
    import_module("django_backwave.contrib.celery")


@pytest.fixture
def tasks(folder, settings):
    """The module with the app and its tasks."""
    settings.BACKWAVE = {"CELERY_APP": "tests.celery_tasks.project"}
    project = import_module("tests.celery_tasks.project")
    project.JOURNAL.unlink(missing_ok=True)
    project.app.set_current()
    discovery.discover_once()  # so that the registry below has all of the test project's own jobs
    known = registry._registry
    for table in ("_tasks", "_builtin"):
        setattr(
            known, table, {name: task for name, task in getattr(known, table).items() if not task.is_celery}
        )
    audience.cancelled.connect(apps._tell_celery)
    with (
        mock.patch.multiple(known, _tasks=known._tasks, _builtin=known._builtin),
        mock.patch.dict(declarations._declared),
    ):
        discovery.discover()
        yield project
    audience.cancelled.disconnect(apps._tell_celery)
    discovery._done_for = None
