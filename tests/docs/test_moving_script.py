"""The manual's script that moves the waiting tasks of django-tasks-db."""

import sys
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from django.db import connection, models
from django.test.utils import isolate_apps

from django_backwave.models import Job
from tests.api.handlers import echo
from tests.docs.code_blocks import DOCS, code_blocks

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.rest]

[SCRIPT] = (each.code for each in code_blocks(DOCS / "django-tasks.md") if "DBTaskResult" in each.code)
NO_RUN_AFTER = datetime(9999, 1, 1, tzinfo=UTC)


@pytest.fixture
def old_tasks(monkeypatch):
    """Give the manager of a table with those columns of django-tasks-db 0.13 that the script reads."""
    with isolate_apps("tests.app"):

        class DBTaskResult(models.Model):  # noqa: DJ008
            status = models.CharField(max_length=10, default="READY")
            task_path = models.TextField(default=echo.module_path)
            args_kwargs = models.JSONField()
            priority = models.IntegerField(default=0)
            queue_name = models.CharField(max_length=32, default="default")
            run_after = models.DateTimeField(default=NO_RUN_AFTER)

            class Meta:
                app_label = "app"
                ordering = ("pk",)

    module = SimpleNamespace(DBTaskResult=DBTaskResult, get_date_max=lambda: NO_RUN_AFTER)
    monkeypatch.setitem(sys.modules, "django_tasks_db.models", module)
    with connection.schema_editor() as editor:
        editor.create_model(DBTaskResult)
    yield DBTaskResult.objects
    with connection.schema_editor() as editor:
        editor.delete_model(DBTaskResult)


def call_with(value):
    return {"args": [value], "kwargs": {}}


def test_script_skips_and_names_rows_that_cannot_be_moved(old_tasks, capsys):
    later = datetime(2100, 1, 1, tzinfo=UTC)
    first = old_tasks.create(args_kwargs=call_with(1))
    large = old_tasks.create(args_kwargs=call_with("x" * 300_000))
    gone = old_tasks.create(args_kwargs=call_with(2), task_path="tests.api.handlers.removed")
    running = old_tasks.create(args_kwargs=call_with(3), status="RUNNING")
    last = old_tasks.create(args_kwargs=call_with(4), priority=5, queue_name="mail", run_after=later)

    exec(SCRIPT, {})  # noqa: S102 - the manual's own

    due, delayed = Job.objects.order_by("due_at")
    assert (due.payload, due.due_at < later) == (call_with(1), True)
    assert (delayed.payload, delayed.priority, delayed.queue, delayed.due_at) == (
        call_with(4),
        5,
        "mail",
        later,
    )
    assert list(old_tasks.all()) == [large, gone, running]
    assert [line.split(": ")[:2] for line in capsys.readouterr().out.splitlines()] == [
        [f"Moved {first.pk} to {due.pk}"],
        [f"Skipped {large.pk}", "InvalidJob"],
        [f"Skipped {gone.pk}", "ImportError"],
        [f"Moved {last.pk} to {delayed.pk}"],
    ]
