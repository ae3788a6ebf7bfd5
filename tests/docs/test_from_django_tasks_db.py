"""The manual's steps move a project from the real django-tasks-db, and its advice holds."""

import json
import signal
from datetime import UTC, datetime
from textwrap import indent
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import UUID

import pytest
from django.db import OperationalError, connection, transaction
from django.tasks import task
from django.tasks.exceptions import TaskResultDoesNotExist

from django_backwave import JobState
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.docs.code_blocks import code_in_last_column, find_code_block
from tests.docs.project import Project
from tests.support.optional_programs import require_module
from tests.worker.support import end_lease, wait_for_state

pytestmark = pytest.mark.django_db(transaction=True)

PAGE = "django-tasks-db.md"
NEW_BACKEND = find_code_block("django-tasks.md", "# mysite/settings.py")
FLAGS = code_in_last_column(PAGE, "Flags of the worker")
ONE_BY_ONE = FLAGS["runs one task at a time"][0].split()
LONG_SHUTDOWN = FLAGS["finishes its task at a shutdown"][0].split()

OLD_SETTINGS = """
INSTALLED_APPS = ["django_tasks_db", "shop"]
TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend", "QUEUES": []}}
"""
MODELS = """
from django.db import models

class Run(models.Model):
    name = models.TextField()
    output = models.JSONField(null=True)
    error = models.TextField(default="")
    {field}
"""
TASKS = """
import asyncio, pathlib, sys, time
from django.tasks import task

GO_FILE = pathlib.Path(__file__).with_name("go")

@task
def build_report(name):
    if name == "failed":
        raise ValueError("no data")
    print(name)
    return name.upper()

@task
def wait_in_thread():
    print("waiting in a thread", file=sys.stderr)
    while not GO_FILE.exists():
        time.sleep(0.05)

@task
async def wait_in_loop():
    print("waiting in the loop", file=sys.stderr)
    while not GO_FILE.exists():
        await asyncio.sleep(0.05)
"""
FILL_OLD_TABLE = """
from django.core.management import call_command
from django_tasks_db.models import DBTaskResult
from shop.models import Run
from shop.tasks import build_report

def start_run(name, **columns):
    run = Run.objects.create(name=name, task_result_id=build_report.enqueue(name).id)
    DBTaskResult.objects.filter(pk=run.task_result_id).update(**columns)

start_run("succeeded")
start_run("failed")
call_command("db_worker", "--batch", "--no-startup-delay")
start_run("first")
start_run("large", args_kwargs={"args": ["x" * 300_000], "kwargs": {}})
start_run("gone", task_path="shop.tasks.removed")
start_run("running", status="RUNNING")
start_run("second")
start_run("delayed", priority=5, queue_name="mail", run_after="2100-01-01T00:00Z")
Run.objects.create(name="unlinked")
"""
PRINT_RUNS = """
import json
from shop.models import Run
print(json.dumps({run["name"]: run for run in Run.objects.values()}, default=str))
"""


def read_runs(project):
    return json.loads(project.run_script(PRINT_RUNS))


def linked_ids(runs):
    return {name: UUID(run["task_result_id"]) for name, run in runs.items() if run["task_result_id"]}


def is_indexed(table, column):
    with connection.cursor() as cursor:
        constraints = connection.introspection.get_constraints(cursor, table).values()
    return any(each["columns"] == [column] and (each["index"] or each["unique"]) for each in constraints)


def create_old_project(folder, relation):
    field = (
        f'task_result = models.{relation}("django_tasks_database.DBTaskResult", models.CASCADE, null=True)'
    )
    project = Project(folder, OLD_SETTINGS, models=MODELS.format(field=field), tasks=TASKS)
    project.manage("makemigrations", "shop")
    project.manage("migrate")
    project.run_script(FILL_OLD_TABLE)
    return project


def replace_foreign_key(project, index_option):
    field = find_code_block(PAGE, "task_result_id = models.").replace("db_index", index_option)
    operations = find_code_block(PAGE, "migrations.AlterField").replace("db_index", index_option)
    project.write(models=MODELS.format(field=field))
    project.manage("makemigrations", "shop", "--empty")
    [migration] = project.app_folder.glob("migrations/0002_*.py")
    head, _empty_list = migration.read_text().split("    operations = ")
    migration.write_text(f"from django.db import models\n{head}{indent(operations, '    ')}")


@pytest.mark.repeat_on("postgres", "mysql")
@pytest.mark.slow
@pytest.mark.fresh_database  # because the project adds tables
@pytest.mark.parametrize(
    ("relation", "index_option"),
    [("ForeignKey", "db_index"), ("OneToOneField", "unique")],
)
def test_the_steps_keep_links_and_results_and_move_the_waiting_tasks(tmp_path, relation, index_option):
    require_module("django_tasks_db")
    project = create_old_project(tmp_path, relation)
    old_ids = linked_ids(read_runs(project))
    move_script = find_code_block(PAGE, "row.delete()")

    project.write(settings=f'INSTALLED_APPS += ["django_tasks_db"]\n{NEW_BACKEND}')
    replace_foreign_key(project, index_option)
    assert "not a database backend" in project.manage("prune_db_task_results", status=2)
    project.manage("check", "--fail-level", "WARNING")
    project.manage("migrate")
    project.manage("makemigrations", "shop", "--check")
    assert is_indexed("shop_run", "task_result_id")  # or the scripts would read the table once for each task
    project.run_script(find_code_block(PAGE, ".finished()"))
    moved = project.run_command("shell", "--no-imports", "-c", move_script, status=1)
    report = moved.stdout.splitlines()

    runs = read_runs(project)
    jobs = {job.payload["args"][0]: job for job in Job.objects.all()}
    assert linked_ids(runs) == old_ids | {name: job.pk for name, job in jobs.items()}
    assert runs["succeeded"]["output"] == "SUCCEEDED"
    assert "ValueError: no data" in runs["failed"]["error"]
    assert [line.split(": ")[:2] for line in report] == [
        [f"Moved {old_ids['delayed']} to {jobs['delayed'].pk}"],
        [f"Moved {old_ids['first']} to {jobs['first'].pk}"],
        [f"Skipped {old_ids['large']}", "InvalidJob"],
        [f"Skipped {old_ids['gone']}", "ImportError"],
        [f"Moved {old_ids['second']} to {jobs['second'].pk}"],
    ]
    delayed = jobs["delayed"]
    assert (delayed.priority, delayed.queue, delayed.due_at) == (5, "mail", datetime(2100, 1, 1, tzinfo=UTC))

    assert Job.objects.get(tags__key="old-id", tags__value=old_ids["delayed"]) == delayed
    left_behind = [name for name, old_id in old_ids.items() if f"({old_id}) is" in moved.stderr]
    assert sorted(left_behind) == ["gone", "large", "running"]

    again = project.run_command("shell", "--no-imports", "-c", move_script, status=1)
    assert again.stdout.splitlines() == [line for line in report if "Skipped" in line]
    assert project.manage("backwave_worker", "--drain", *ONE_BY_ONE).split() == ["first", "second"]


@pytest.mark.slow
def test_the_script_stops_while_a_model_links_to_the_old_table(tmp_path):
    require_module("django_tasks_db")
    field = 'results = models.ManyToManyField("django_tasks_database.DBTaskResult", related_name="+")'
    project = Project(tmp_path, OLD_SETTINGS, models=MODELS.format(field=field))

    error = project.manage("shell", "-c", find_code_block(PAGE, "row.delete()"), status=1)

    assert "First replace the link from shop.Run" in error


@pytest.mark.slow
@pytest.mark.parametrize("is_in_time", [True, False])
def test_a_shutdown_timeout_decides_what_becomes_of_tasks_with_one_attempt(tmp_path, is_in_time):
    project = Project(
        tmp_path, NEW_BACKEND + 'TASKS["default"]["OPTIONS"] = {"max_attempts": 1}', tasks=TASKS
    )
    project.run_script("from shop.tasks import *; wait_in_thread.enqueue(); wait_in_loop.enqueue()")
    async_job, sync_job = Job.objects.order_by("name")
    go_file = project.app_folder / "go"

    with project.worker(*(LONG_SHUTDOWN if is_in_time else ["--shutdown-timeout", "0"])) as worker:
        worker.wait_for("waiting in a thread")
        worker.wait_for("waiting in the loop")
        worker.send(signal.SIGTERM)
        worker.wait_for("action=worker_stopping")
        if is_in_time:
            go_file.touch()
        worker.wait()

    if is_in_time:
        assert list(Job.objects.values_list("state", "attempt")) == [(JobState.SUCCEEDED, 1)] * 2
    else:
        go_file.touch()
        end_lease(sync_job)
        with project.worker():
            assert wait_for_state(async_job, JobState.DEAD_LETTERED).attempt == 1
            assert wait_for_state(sync_job, JobState.DEAD_LETTERED).attempt == 1


def invert(number):
    return 1 / number


@pytest.fixture
def build_report(settings, empty_registries):
    settings.TASKS = {"default": {"BACKEND": "django_backwave.BackWaveBackend"}}
    return task(invert)


def run_block(text, **names):
    exec(find_code_block(PAGE, text), {"transaction": transaction, **names})  # noqa: S102


def test_a_job_is_committed_only_together_with_its_saved_id(build_report):
    run = Mock(pk=2, save=Mock(side_effect=[OperationalError, None]))

    with pytest.raises(OperationalError):
        run_block("run.save()", build_report=build_report, run=run)
    run_block("run.save()", build_report=build_report, run=run)

    assert str(Job.objects.get().pk) == run.task_result_id


def test_documented_replacements_for_dbtaskresult_fields(build_report):
    table = code_in_last_column(PAGE, "Foreign keys to results")
    get_result, return_value, last_error = (cell[0] for cell in table.values())
    succeeded, failed = build_report.enqueue(2), build_report.enqueue(0)
    run_jobs(raise_errors=False)

    def read(expression, result_id):
        names = {"build_report": build_report, "run": SimpleNamespace(task_result_id=result_id)}
        return eval(expression, {"result": eval(get_result, names)})  # noqa: S307

    assert read(return_value, succeeded.id) == 0.5
    assert read(last_error, failed.id).exception_class_path == "builtins.ZeroDivisionError"
    assert "1 / number" in read(last_error, failed.id).traceback
    with pytest.raises(ValueError, match="not finished"):
        read(return_value, failed.id)
    with pytest.raises(TaskResultDoesNotExist):
        read(return_value, UUID(int=7).hex)
    with pytest.raises(TaskResultDoesNotExist):
        read(return_value, None)


def test_the_key_drops_a_duplicate_only_while_the_task_waits(build_report):
    for _ in range(2):
        run_block("using(key=", build_report=build_report, run=Mock(pk=2))
        run_block("using(key=", build_report=build_report, run=Mock(pk=2))

        assert len(run_jobs()) == 1


def test_djangos_own_backend_refuses_a_key(settings):
    settings.TASKS = {"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}}

    with pytest.raises(TypeError, match="key"):
        run_block("using(key=", build_report=task(invert), run=Mock(pk=2))
    with pytest.raises(TypeError, match="key"):
        task(key="report")(invert)
