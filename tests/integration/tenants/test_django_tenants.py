"""Repeats this folder's tests under the real django-tenants, whose database engine needs its own process."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from django_backwave.checks import check_tenants
from tests.docs.code_blocks import ROOT
from tests.support.optional_programs import require_module

pytestmark = pytest.mark.repeat_on("postgres", "mysql")

MODULES = [
    "test_admin.py",
    "test_assertions.py",
    "test_celery.py",
    "test_names.py",
    "test_operations.py",
    "test_running.py",
    "test_schedules.py",
    "test_workers.py",
    "schemas/command_tests.py",
    "schemas/commit_tests.py",
    "schemas/content_type_tests.py",
    "schemas/schema_tests.py",
    "../../docs/test_clear_tenant_recipe.py",
]


@pytest.mark.slow
@pytest.mark.only_on("postgres")
def test_tenants_with_their_own_schemas_are_kept_apart():
    require_module("django_tenants")
    paths = [Path(__file__).parent / name for name in MODULES]
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "--tb=short",
        "--repeats=all",
        *("-m", ""),  # also the slow tests
        "-p",
        "no:cacheprovider",
        "--ds",
        f"{__package__}.schemas.settings",
        *paths,
    ]
    own = ("PYTEST_", "BACKWAVE_TEST_FOLDER", "BACKWAVE_TEST_CELERY_FOLDER")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(own)}

    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stdout + done.stderr


def test_project_without_django_tenants_gets_no_hint(settings):
    settings.BACKWAVE = {}

    assert check_tenants() == []
