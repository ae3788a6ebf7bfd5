"""A project with its own copy of the package, which a test removes or changes as `pip install` would."""

import shutil
from datetime import timedelta
from pathlib import Path

from django.template import engines
from django.urls import reverse

import django_backwave
from django_backwave import job
from tests.worker.project import Project


class ProjectWithPackageCopy(Project):
    """The copy lies beside manage.py, so the project's processes find it before the installed package."""

    def __init__(self, folder):
        super().__init__(folder)
        self.package = folder / "django_backwave"
        shutil.copytree(Path(django_backwave.__file__).parent, self.package)
        self.write("shop/jobs.py", f"import {__name__}")
        self.write(
            "config/urls.py",
            "from django.urls import include, path\n"
            "urlpatterns = [path('', include('django_backwave.urls'))]",
        )

    def remove_package(self):
        shutil.rmtree(self.package)


@job(key="reminder")
def keyed_reminder():
    pass


def use_lazily_imported_features():
    """Return the folder of the package that this process runs."""
    from django_backwave import operations, schedules, why

    reminder = keyed_reminder.using(run_after=timedelta(days=1)).enqueue()
    assert keyed_reminder.enqueue().id == reminder.id
    assert why(reminder.id)
    operations.cancel([reminder.id])
    operations.requeue([reminder.id])
    operations.cancel_matching(name=keyed_reminder.job_name)
    schedules.put("leap-day", do_nothing_in_runner, "0 0 29 2 *")
    engines["django"].from_string("{{ url }}").render({"url": reverse("backwave:health")})
    return django_backwave.__path__[0]


@job(takes_context=True, steps=["use"], max_attempts=1)
def use_features_in_thread(context):
    return context.step("use", use_lazily_imported_features)


@job(takes_context=True, steps=["use"], max_attempts=1, process=True)
def use_features_in_runner(context):
    return context.step("use", use_lazily_imported_features)


@job(max_attempts=1, process=True)
def do_nothing_in_runner():
    pass
