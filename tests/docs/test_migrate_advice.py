"""What we tell people to run for another database migrates this app alone.

Without the app's name, Django runs the project's data migrations again, and those write to "default".
"""

import re
import shlex

import pytest

from tests.docs.code_blocks import DOCS, ROOT
from tests.docs.project import Project

SETTINGS = """
DATABASES = {{
    alias: {{"ENGINE": "django.db.backends.sqlite3", "NAME": {folder!r} + f"/{{alias}}.sqlite3"}}
    for alias in ("default", "jobs")
}}
BACKWAVE = {{"DATABASE": "jobs"}}
"""
DATA_MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    operations = [migrations.RunPython(lambda *_: print("Prices are now in cents."))]
"""


def test_no_page_or_message_migrates_all_apps_in_a_named_database():
    files = [ROOT / "README.md", *DOCS.rglob("*.md"), *(ROOT / "django_backwave").rglob("*.py")]

    assert [file.name for file in files if "migrate --database" in file.read_text(encoding="utf-8")] == []


@pytest.mark.slow
@pytest.mark.parametrize("source", ["manual", "error message"])
def test_the_advised_command_creates_our_tables_and_runs_no_data_migration(tmp_path, source):
    project = Project(tmp_path, SETTINGS.format(folder=str(tmp_path)))
    (project.app_folder / "migrations").mkdir()
    project.write(**{"migrations/__init__": "", "migrations/0001_cents": DATA_MIGRATION})
    if source == "manual":
        advice = (DOCS / "databases.md").read_text(encoding="utf-8")
    else:
        advice = project.run_command("backwave_worker", "--drain", status=1).stderr
    [command] = re.findall(r"manage\.py (migrate [\w ]*--database jobs)", advice)

    output = project.manage(*shlex.split(command))

    assert "cents" not in output
    assert "No jobs." in project.manage("backwave_status")
