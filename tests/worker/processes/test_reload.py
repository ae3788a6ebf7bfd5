"""``backwave_worker --reload``: code changes, and the worker starts anew."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command

from django_backwave.core.states import JobState
from tests.support import processes
from tests.support.factories import ready_job
from tests.support.processes import is_alive, wait_until
from tests.worker.project import FILES, Project, touch_until_reloaded, wait_for_exit_code, worker_pids
from tests.worker.support import attempt_history, reload_job, start_blocking_job, wait_for_state

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


def test_code_change_restarts_the_worker_and_releases_running_jobs(tmp_path):
    """G11: an edit costs no failure, and nobody waits for a lease to lapse."""
    module = tmp_path / "edited.py"
    module.write_text("from django_backwave import job\n\n\n@job\ndef first(): ...\n")
    # The reloader itself is killed at the end: the worker below it must notice.
    with reloading_worker(module) as process:
        assert process.wait_for("action=worker_started", "edited.first")
        held = start_blocking_job(tmp_path / "held", "wait_for_go_file_or_stop")

        module.write_text(module.read_text() + "\n\n@job\ndef second(): ...\n")

        wait_until(lambda: touch_until_reloaded(process, module), what=process)
        process.wait_for("action=worker_started", "edited.second")
        held.wait_for("started 2")
        held.go()
        row = wait_for_state(held.job, JobState.SUCCEEDED)
        [first, *_, second] = [parse_worker_pid(line) for line in process.lines_with("action=worker_started")]
        assert first != second
    assert (row.failures, attempt_history(held.job)) == (0, [(1, "released"), (2, "succeeded")])
    wait_until(lambda: not is_alive(second), what=f"the end of process {second}")
    assert reload_job(held.job).output == 2


@pytest.mark.parametrize("mend", ["settings", "new module"])
def test_reloader_waits_for_broken_settings_to_be_fixed(tmp_path, mend):
    sound = "from tests.worker.settings import *\n"
    (module := tmp_path / "edited.py").touch()
    (settings := tmp_path / "own_settings.py").write_text(sound)
    with reloading_worker(module, settings="own_settings") as process:
        settings.write_text(sound + "import not_written_yet\n")
        wait_until(lambda: process.lines_with("changed, reloading") or os.utime(module), what=process)
        process.wait_for("No module named 'not_written_yet'")
        process.wait_for("Waiting for the code to change")
        assert len(process.lines_with("Waiting for the code to change")) == 1
        starts = len(process.lines_with("action=worker_started"))

        if mend == "settings":
            settings.write_text(sound)
        else:
            (tmp_path / "not_written_yet.py").touch()

        wait_until(lambda: len(process.lines_with("action=worker_started")) > starts, what=process)
        process.send(signal.SIGTERM)
        assert process.wait() == 0


@pytest.mark.parametrize(
    "missing",
    ["new.py", "new/__init__.py", "new/without_init/module.py"],
)
def test_reloader_starts_the_worker_once_a_missing_module_is_created(tmp_path, missing):
    name = missing.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    (module := tmp_path / "edited.py").write_text(f"import {name}\n")
    with processes.running_command("backwave_worker", "--reload", **reload_environment(module)) as process:
        process.wait_for("Waiting for the code to change")

        (tmp_path / missing).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / missing).touch()

        process.wait_for("action=worker_started")
        assert len(process.lines_with("No module named 'new'")) == 1


#: Writes the missing module itself, as a developer might just after the import has failed.
MENDED_MEANWHILE = """
import pathlib, time
try:
    import new
except ImportError:
    time.sleep(0.05)  # a file's time may lag behind the clock by some milliseconds
    pathlib.Path(__file__).with_name("new.py").touch()
    raise
"""


def test_reloader_notices_a_fix_made_during_the_failed_start(tmp_path):
    (module := tmp_path / "edited.py").write_text(MENDED_MEANWHILE)
    with reloading_worker(module) as process:
        assert len(process.lines_with("No module named 'new'")) == 1


#: Takes a module away after the reloader has read the names of all modules, while it sorts them.
VANISHING = """
import sys, threading, types

class Name(str):
    def __lt__(self, other):
        if threading.current_thread() is threading.main_thread() and sys.modules.pop("vanishing", None):
            print("a module has vanished", file=sys.stderr, flush=True)
        return str(self) < str(other)

    def __gt__(self, other):
        return not self < other

sys.modules.update({name: types.ModuleType(name) for name in ("vanishing", Name("sorted_among_them"))})
"""


def test_a_module_that_vanishes_does_not_end_the_reloader(tmp_path):
    (module := tmp_path / "edited.py").write_text(VANISHING)
    with reloading_worker(module) as process:
        process.wait_for("a module has vanished")

        wait_until(
            lambda: touch_until_reloaded(process, module) or process.lines_with("KeyError"), what=process
        )

        assert process.lines_with("KeyError") == []


def test_handlers_get_edited_templates_and_modules_that_they_import_late(tmp_path):
    def output(handler):
        job = ready_job(now=None, name=f"shop.jobs.{handler}", payload='{"args": [], "kwargs": {}}')
        return wait_for_state(job, JobState.SUCCEEDED).output

    project = Project(tmp_path)
    project.write("locale/de/LC_MESSAGES/django.mo", "")
    with project.manage("backwave_worker", "--reload", "--poll", "0.1") as process:
        assert [*output("mail"), *output("mail_in_a_runner")] == [
            "old template",
            "old module",
            "old template",
        ]

        project.write("shop/templates/mail.txt", "new template")

        assert [*output("mail"), *output("mail_in_a_runner")] == [
            "new template",
            "old module",
            "new template",
        ]

        project.edit("config/lazy.py", 'TEXT = "the new module"', process)

        wait_until(lambda: worker_pids(process)[1:], what=process)
        assert output("mail") == ["new template", "the new module"]
        project.edit("locale/de/LC_MESSAGES/django.mo", "", process)
        wait_until(lambda: worker_pids(process)[2:], what=process)
        project.write("shop/tasks.py", "from django_backwave import job\n@job\ndef new(): ...")
        process.wait_for("action=worker_started", "shop.tasks.new")
        process.send(signal.SIGTERM)
        process.wait()


@pytest.mark.only_on("sqlite")
def test_reloader_waits_for_the_database_and_its_migrations(tmp_path):
    project, empty = (
        Project(tmp_path),
        {"BACKWAVE_TEST_DATABASE_NAME": str(tmp_path / "later" / "new.sqlite3")},
    )
    with project.manage("backwave_worker", "--reload", **empty) as process:
        process.wait_for("Database 'default' cannot be reached")
        process.wait_for("Waiting for the database.")
        (tmp_path / "later").mkdir()
        process.wait_for("Database 'default' has no table", "manage.py migrate")

        with project.manage("migrate", "django_backwave", **empty) as migrate:
            assert migrate.wait() == 0

        process.wait_for("action=worker_started")


def test_ctrl_c_returns_when_the_worker_has_stopped(tmp_path):
    with Project(tmp_path).manage("backwave_worker", "--reload", "--poll", "0.1") as process:
        held = start_blocking_job(tmp_path / "held", "wait_for_go_file_or_stop")

        os.killpg(process.pid, signal.SIGINT)

        assert wait_for_exit_code(process) == 0
        assert attempt_history(held.job) == [(1, "released")]
        assert not any(map(is_alive, worker_pids(process)))
        process.wait()
        assert not process.lines_with("Traceback")


def test_runserver_restarts_when_a_broken_jobs_module_is_fixed(tmp_path):
    project = Project(tmp_path)
    project.write("shop/jobs.py", "def broken(")
    with project.manage(*project.runserver.split()) as process:
        process.wait_for("django_backwave.E004")

        project.edit("shop/jobs.py", FILES["shop/jobs.py"], process)

        wait_until(project.get, what=process)


def reloading_worker(module: Path, **options: str):
    return processes.worker("--reload", **reload_environment(module, **options))


def reload_environment(module: Path, settings: str = "tests.worker.settings"):
    return {
        "DJANGO_SETTINGS_MODULE": settings,
        "BACKWAVE_TEST_DEBUG": "yes",
        "BACKWAVE_TEST_MODULES": module.stem,
        "PYTHONPATH": os.pathsep.join([str(module.parent), os.environ.get("PYTHONPATH", "")]),
    }


def parse_worker_pid(line: str) -> int:
    found = re.search(r"worker=[^:]+:(\d+):", line)
    assert found, line
    return int(found[1])


def test_reload_requires_debug():
    with pytest.raises(CommandError, match="--reload is for development: it needs DEBUG = True"):
        call_command("backwave_worker", "--reload")
