"""Makes the test project a Celery project for one test, and takes all of that back."""

import os
from importlib import import_module
from unittest import mock

import pytest
from celery.backends.cache import CacheBackend

from django_backwave import apps
from django_backwave.base import internal_signals
from django_backwave.client import discovery, registry
from django_backwave.features.schedules import declared as declarations


@pytest.fixture(scope="session")
def celery_folder(tmp_path_factory):
    # Each module that imports this fixture gets one of its own, but the project reads the variable only once.
    os.environ.setdefault("BACKWAVE_TEST_CELERY_FOLDER", str(tmp_path_factory.mktemp("celery")))
    import_module("django_backwave.contrib.celery.other_brokers")


@pytest.fixture
def tasks(celery_folder, settings):
    """The module with the app and its tasks."""
    discovery.discover()  # or the jobs that it imports would be taken back with the tasks
    settings.BACKWAVE = {"CELERY_APP": "tests.contrib.celery.project"}
    project = import_module("tests.contrib.celery.project")
    project.JOURNAL.unlink(missing_ok=True)
    project.app.set_current()
    known = registry._registry
    # Other tests' jobs may have the names of these tasks.
    others = {name: task for name, task in known._tasks.items() if name not in project.app.tasks}
    internal_signals.jobs_cut_short.connect(apps._end_celery_results)
    with (
        mock.patch.multiple(known, _tasks=others, _builtin=known._builtin),
        mock.patch.dict(declarations._declared),
    ):
        discovery.discover()
        yield project
    internal_signals.jobs_cut_short.disconnect(apps._end_celery_results)
    discovery._discovered_modules = None


@pytest.fixture
def chord_member_states(tasks):
    """The state of each member that a chord has counted, with a backend that counts."""
    backend, states = CacheBackend(tasks.app, backend="memory"), []
    backend.on_chord_part_return = lambda _request, state, _result: states.append(state)
    with mock.patch.object(type(tasks.app), "backend", backend):
        yield states
