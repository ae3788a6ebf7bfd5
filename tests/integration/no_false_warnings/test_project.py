"""The project runs with all warnings as errors, and neither a check nor the doctor finds anything."""

import os
import subprocess
import sys

import pytest

from tests.docs.code_blocks import ROOT

# A worker leaves the connections of its idle slots to the end of its process.
STRICT = ("-W", "error", "-W", "ignore:unclosed database:ResourceWarning")


@pytest.mark.slow
@pytest.mark.only_on("sqlite")
def test_correct_project_gets_no_warnings_from_worker_checks_or_doctor(tmp_path):
    own = {
        "DJANGO_SETTINGS_MODULE": "tests.integration.no_false_warnings.settings",
        "RIGHT_FOLDER": str(tmp_path),
    }

    def manage(*arguments):
        command = [sys.executable, *STRICT, "-m", "django", *arguments]
        done = subprocess.run(command, cwd=ROOT, env=os.environ | own, capture_output=True, text=True)
        said = done.stdout + done.stderr
        assert done.returncode == 0, said
        assert [word for word in ("WARNING", "Warning", "ERROR", "likely_mistake") if word in said] == [], (
            said
        )
        return said

    manage("migrate")
    manage("shell", "--command", "from tests.integration.no_false_warnings import scenario; scenario.run()")
    assert "tests.integration.no_false_warnings.jobs.mail" in manage("backwave_worker", "--drain")
    assert "no issues" in manage("check", "--fail-level", "WARNING", "--database", "default")
    assert manage("backwave_doctor", "--verbosity", "0") == ""
