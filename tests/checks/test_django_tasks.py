"""The checks of tasks in the settings' package (W001), and of the backport's receivers (I001)."""

import errno
import os
import sys
from importlib import import_module
from types import ModuleType

import pytest
from django.conf import UserSettingsHolder
from django.core.checks import INFO
from django.dispatch import Signal
from django.tasks.signals import task_finished, task_started

from django_backwave.checks import check_handlers
from django_backwave.client import registry

TASK_SOURCE = "from django.tasks import task\n\n@task\ndef pay(): ...\n"


@pytest.fixture
def make_project(settings, monkeypatch, tmp_path):
    """Return a function that writes a project with these settings, and a task in each of the other files."""
    settings.TASKS = {"default": {"BACKEND": "django_backwave.BackWaveBackend"}}
    monkeypatch.setattr(registry._registry, "_tasks", {})
    monkeypatch.syspath_prepend(tmp_path)

    def write(name, source):
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        for folder in path.relative_to(tmp_path).parents[:-1]:
            (tmp_path / folder / "__init__.py").touch()
        path.write_text(source)

    def make(settings_module, *task_files, empty_files=()):
        for name in (f"{settings_module.replace('.', '/')}.py", *empty_files):
            write(name, "")
        for name in task_files:
            write(name, TASK_SOURCE)
        # Each later override of a setting would hide a value that was set in the usual way.
        monkeypatch.setattr(UserSettingsHolder, "SETTINGS_MODULE", import_module(settings_module).__name__)

    yield make
    for name in [name for name in sys.modules if name.startswith("mysite_x")]:
        del sys.modules[name]


def modules_in_w001():
    return [each.msg.split("'")[1] for each in check_handlers() if each.id == "django_backwave.W001"]


@pytest.mark.parametrize("settings_module", ["mysite_x.settings", "mysite_x.settings.live", "mysite_x.live"])
def test_task_in_the_settings_package_gives_w001_until_modules_lists_it(
    settings, make_project, settings_module
):
    make_project(settings_module, "mysite_x/tasks.py", "mysite_x/tests.py", "beside_x.py")

    assert modules_in_w001() == ["mysite_x.tasks"]
    settings.BACKWAVE = {"MODULES": ["mysite_x.tasks"]}
    assert modules_in_w001() == []


@pytest.mark.parametrize(
    ("definitions", "is_reported"),
    [
        ('@task(\n    backend="inline",\n)\ndef pay(): ...', False),
        ('@task(\n    priority=int("1"),\n\n    backend = "inline",\n)\nasync def pay(): ...', False),
        ('@task(\n    priority=1,\n)\ndef pay():\n    send(backend="smtp")', True),
        ('@task\n@cached(backend="redis")\ndef pay(): ...', True),
        ('@task\nasync def pay(): ...\n@task(backend="inline")\ndef ship(): ...', True),
    ],
)
def test_task_that_names_its_backend_on_any_line_gives_no_w001(
    make_project, tmp_path, definitions, is_reported
):
    make_project("mysite_x.settings")
    (tmp_path / "mysite_x" / "tasks.py").write_text(f"from django.tasks import task\n\n{definitions}\n")

    assert modules_in_w001() == (["mysite_x.tasks"] if is_reported else [])


def test_root_is_not_searched_if_the_settings_are_in_it(make_project):
    make_project("mysite_x_settings", "tasks.py", "scripts_x/tasks.py")

    assert modules_in_w001() == []


def test_root_is_not_searched_if_it_is_a_package(make_project):
    make_project("mysite_x.settings", "mysite_x/tasks.py", empty_files=["mysite_x/manage.py"])

    assert modules_in_w001() == []


def test_other_service_under_the_same_top_level_package_is_not_searched(make_project):
    make_project("mysite_x.web.settings", "mysite_x/web/tasks.py", "mysite_x/billing/tasks.py")

    assert modules_in_w001() == ["mysite_x.web.tasks"]


def test_folder_on_the_import_path_is_not_searched_under_the_settings_package(
    settings, make_project, monkeypatch, tmp_path
):
    make_project("mysite_x.settings", "mysite_x/lib/mysite_x_mail.py")
    monkeypatch.syspath_prepend(tmp_path / "mysite_x" / "lib")
    settings.BACKWAVE = {"MODULES": ["mysite_x_mail"]}

    assert modules_in_w001() == []


def test_app_in_the_settings_package_is_searched_once_and_only_if_it_is_installed(settings, make_project):
    make_project("mysite_x.settings", "mysite_x/shop/mail.py", empty_files=["mysite_x/shop/apps.py"])

    assert modules_in_w001() == []
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "mysite_x.shop"]
    assert modules_in_w001() == ["mysite_x.shop.mail"]


@pytest.mark.parametrize("name", ["certificates", "tasks"])
def test_folder_that_the_user_may_not_enter_is_skipped(make_project, monkeypatch, tmp_path, name):
    make_project("mysite_x.settings", "mysite_x/mail.py")
    private = tmp_path / "mysite_x" / name
    private.mkdir()
    stat = os.stat

    def refuse(path, **options):  # a folder's mode wouldn't stop root, who runs the tests in containers
        if str(path).startswith(f"{private}{os.sep}"):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", refuse)

    assert modules_in_w001() == ["mysite_x.mail"]


@pytest.fixture
def backport(monkeypatch):
    """Stand in for the backport's module of signals, with its own logging receiver."""
    module = ModuleType("django_tasks.signals")
    module.task_enqueued, module.task_started, module.task_finished = Signal(), Signal(), Signal()

    def log_task_started(**_): ...

    log_task_started.__module__ = module.__name__
    module.task_started.connect(log_task_started, weak=False)
    monkeypatch.setitem(sys.modules, module.__name__, module)
    return module


class Monitor:
    def record(self, **_): ...


def i001_messages():
    return [each for each in check_handlers() if each.id == "django_backwave.I001"]


def test_receiver_of_the_backport_gives_i001_until_it_is_connected_to_django_too(backport):
    assert i001_messages() == []
    monitor = Monitor()
    backport.task_finished.connect(monitor.record)

    [message] = i001_messages()

    assert message.level == INFO
    assert message.msg.endswith(f"are not called for them: {__name__}.Monitor.record.")
    assert message.hint == "Import task_finished from django.tasks.signals."
    task_finished.connect(monitor.record, dispatch_uid="monitor")
    try:
        assert i001_messages() == []
    finally:
        task_finished.disconnect(dispatch_uid="monitor")


def test_backport_whose_signals_are_the_ones_that_jobs_send_gives_no_i001(backport):
    monitor = Monitor()
    backport.task_started = task_started
    task_started.connect(monitor.record)
    try:
        assert i001_messages() == []
    finally:
        task_started.disconnect(monitor.record)
