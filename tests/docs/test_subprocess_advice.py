"""The advice for a worker in a test's subprocess is run as it stands there."""

import os
import subprocess
import sys

import pytest
from django.db import connection

from django_backwave import JobState
from tests.docs.code_blocks import DOCS, ROOT, code_blocks
from tests.support.databases import child_environment
from tests.worker.support import SETTINGS, enqueue, reload_job

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]

PROJECT_SETTINGS = """
import os
from {base} import *

DATABASES["default"]["NAME"] = "no_such_development_database"
{advice}
"""

MANAGE_PY = """
from django.core.management import execute_from_command_line

execute_from_command_line()
"""


def test_a_worker_in_a_subprocess_runs_the_jobs_of_the_test_database(tmp_path, monkeypatch):
    [code] = (block.code for block in code_blocks(DOCS / "testing.md") if "DATABASE_NAME" in block.code)
    in_settings, in_test = code.split("# in the test")
    (tmp_path / "project_settings.py").write_text(PROJECT_SETTINGS.format(base=SETTINGS, advice=in_settings))
    (tmp_path / "manage.py").write_text(MANAGE_PY)
    environment = child_environment(DJANGO_SETTINGS_MODULE="project_settings", PYTHONPATH=str(ROOT))
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    job = enqueue("write_to_journal", tmp_path / "journal", "written")

    names = {"os": os, "subprocess": subprocess, "sys": sys, "connection": connection}
    exec(in_test, names)  # noqa: S102

    assert reload_job(job).job_state is JobState.SUCCEEDED
