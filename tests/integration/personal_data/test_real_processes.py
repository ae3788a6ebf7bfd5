"""Secrets in real workers, and what a project imports for them."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

import django_backwave
from django_backwave import JobState, operations, why
from django_backwave.models import Job, Log
from tests.integration.personal_data.support import MARKER, NEW_KEY, OLD_KEY, columns_with_marker
from tests.support.processes import run_command, wait_until, worker

pytestmark = pytest.mark.slow

PROJECT = """
from __future__ import annotations
import sys
from typing import TYPE_CHECKING
sys.path.insert(0, "")
import django
from django.conf import settings
from django.core.management import call_command
if TYPE_CHECKING:
    {statement}

settings.configure(
    INSTALLED_APPS=["django_backwave"],
    DATABASES=dict(default=dict(ENGINE="django.db.backends.sqlite3", NAME=":memory:")),
)
django.setup()
from django_backwave import job, testing

@job
def handler(token: {annotation}): ...

call_command("migrate", verbosity=0)
handler.enqueue("text")
testing.run_jobs()
call_command("check")
print(*sys.modules)
"""


def worker_with_keys(*keys):
    return worker(
        DJANGO_SETTINGS_MODULE="tests.integration.personal_data.settings", BACKWAVE_TEST_KEYS=" ".join(keys)
    )


def run_project(folder, statement, annotation):
    script = folder / "project.py"
    script.write_text(PROJECT.format(statement=statement, annotation=annotation))
    root = Path(django_backwave.__file__).parents[1]
    return subprocess.run([sys.executable, script], cwd=root, text=True, capture_output=True, check=False)


@pytest.mark.django_db(transaction=True)
def test_worker_without_the_key_hands_jobs_back_and_one_with_it_masks_them(jobs):
    ids = [
        task.enqueue(MARKER).id
        for task in (jobs.leak, jobs.leak_async, jobs.leak_in_process, jobs.leak_in_step)
    ]

    with worker_with_keys(NEW_KEY) as process:
        for each in ids:
            wait_until(lambda each=each: "lack the encryption key" in str(why(each)))
        process.send(signal.SIGTERM)
        process.wait()
    assert set(Job.objects.values_list("state", "failures")) == {(JobState.READY, 0)}

    operations.run_now(ids)
    with worker_with_keys(NEW_KEY, OLD_KEY):
        wait_until(lambda: Job.objects.filter(cause__contains="token=Secret(").count() == len(ids))
        wait_until(lambda: Log.objects.filter(text__contains="sending Secret(").count() >= len(ids))
    assert columns_with_marker() == set()


@pytest.mark.django_db(transaction=True)
def test_worker_prints_masked_tracebacks(jobs):
    tasks = (jobs.refuse, jobs.refuse_async, jobs.refuse_in_process, jobs.refuse_in_fork)
    ids = [task.enqueue(MARKER).id for task in tasks]

    process = run_command(
        "backwave_worker",
        "--drain",
        DJANGO_SETTINGS_MODULE="tests.integration.personal_data.settings",
        BACKWAVE_TEST_KEYS=OLD_KEY,
    )

    assert len(process.lines_with("GiveUp: refused Secret(")) >= len(ids)
    assert process.lines_with(MARKER) == []


def test_project_without_secrets_imports_nothing_for_them(tmp_path):
    process = run_project(tmp_path, "from decimal import Decimal as Token", "Token")

    assert process.returncode == 0, process.stderr
    modules = [
        name for name in process.stdout.split() if name.startswith(("django_backwave", "cryptography"))
    ]
    search = "django_backwave.client.arguments.secret_search"  # it finds out that there are none
    assert [name for name in modules if "secret" in name or "crypt" in name] == [search]


def test_enqueue_without_keys_fails_although_nothing_has_imported_secret(tmp_path):
    process = run_project(tmp_path, "from django_backwave import Secret", "Secret")

    assert "MissingEncryptionKey" in process.stderr
