"""A reader's project on the test's database, for examples that need real commands."""

import os
import subprocess
import sys
from contextlib import contextmanager

from tests.docs.code_blocks import ROOT
from tests.support.databases import child_environment
from tests.support.processes import Process

MANAGE = [sys.executable, "-m", "django"]
BASE_SETTINGS = """
from tests.settings import DATABASES, DEFAULT_AUTO_FIELD, SECRET_KEY
DATABASES = {"default": DATABASES["default"]}
INSTALLED_APPS = ["django_backwave", "shop"]
"""


class Project:
    """A project with the app `shop`, whose modules are given as keywords, with their code."""

    def __init__(self, folder, settings="", **modules):
        self.app_folder = folder / "shop"
        self.app_folder.mkdir()
        self.write(__init__="", settings=settings, **modules)
        path = os.pathsep.join([str(folder), str(ROOT)])
        self._environment = child_environment(DJANGO_SETTINGS_MODULE="shop.settings", PYTHONPATH=path)

    def write(self, **modules):
        """Add or replace modules of the app. `settings` is what follows the base settings."""
        for name, code in modules.items():
            (self.app_folder / f"{name}.py").write_text(BASE_SETTINGS + code if name == "settings" else code)

    def manage(self, *arguments, status=0, stdin=subprocess.DEVNULL):
        """Run a command, and return its output, or its errors if it is expected to fail."""
        done = self.run_command(*arguments, status=status, stdin=stdin)
        return done.stderr if status else done.stdout

    def run_command(self, *arguments, module="django", status=0, stdin=subprocess.DEVNULL):
        """Run a command of Django or of another module, and return the finished process."""
        done = subprocess.run(
            [sys.executable, "-m", module, *arguments],
            env=self._environment,
            stdin=stdin,
            capture_output=True,
            text=True,
            timeout=400,
        )
        assert done.returncode == status, done.stdout + done.stderr
        return done

    def run_script(self, code):
        """Run code as `manage.py shell < script.py` does, and return its output."""
        script = self.app_folder.with_name("script.py")
        script.write_text(code)
        with script.open() as stdin:
            return self.manage("shell", "--no-imports", stdin=stdin)

    @contextmanager
    def worker(self, *flags):
        """Yield the process of a worker that has started."""
        process = Process([*MANAGE, "backwave_worker", *flags], self._environment)
        try:
            process.wait_for("action=worker_started")
            yield process
        finally:
            process.end()
