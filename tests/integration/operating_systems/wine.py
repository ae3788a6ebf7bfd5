"""Runs these tests in Windows' Python under Wine.

    python -m tests.integration.operating_systems.wine FOLDER [pytest's options]

The first run fills the folder with about 1 GB. PostgreSQL and RabbitMQ are the tests' own, and run on Linux.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import django
import pytest
from django.conf import settings

from tests.support.postgres_server import PostgresServer

ROOT = Path(__file__).resolve().parents[3]

# The newest that we have found for Windows on conda-forge. The package is imported here, not installed.
PYTHON_VERSION = "3.14"
PYTHON = f"python={PYTHON_VERSION}"

# pip judges markers by the system that it runs on, so the last two, which only Windows needs, are named.
PACKAGES = "Django cronsim psycopg[binary] celery pika pytest pytest-django pytest-xdist tzdata colorama"

SITECUSTOMIZE = """\
# Wine 8 aborts in both of these. Python does without them.
import _winapi, sys
sys.modules["_wmi"] = None
del _winapi.CopyFile2
"""


def windows_path(path: Path) -> str:
    return "Z:" + str(path).replace("/", "\\")


class Wine:
    """A Wine prefix, with Windows' Python and a virtual environment beside it."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._python = folder, folder / "python"
        self._environment = os.environ | {
            "WINEPREFIX": str(folder / "prefix"),
            "WINEARCH": "win64",
            "WINEDEBUG": "-all",
            # No Mono, no Gecko, no debugger after a crash, and no entries in the desktop's menus.
            # Microsoft's C library, because Wine's ignores Ctrl-Break.
            "WINEDLLOVERRIDES": "mscoree,mshtml=;winedbg.exe,winemenubuilder.exe=;ucrtbase=n,b",
            "WINEPATH": f"{windows_path(self._python)};{windows_path(self._python / 'Library' / 'bin')}",
            "LC_ALL": "C.UTF-8",  # in another locale, Wine can't name a file with accents
        }

    def install(self) -> None:
        """Install Python and the packages, unless the same ones are there."""
        stamp, wanted = self._python / "installed", f"{PYTHON} {PACKAGES}\n{SITECUSTOMIZE}"
        if stamp.exists() and stamp.read_text() == wanted:
            return
        if not shutil.which("micromamba"):
            sys.exit("Windows' Python comes from conda-forge: install micromamba.")
        print(f"Installing Windows' Python into {self._folder}. This happens once.", flush=True)
        shutil.rmtree(self._python, ignore_errors=True)
        create = "micromamba create -qy --platform win-64 --override-channels -c conda-forge"
        subprocess.check_call([*create.split(), "-p", self._python, "-r", self._folder / "mamba", PYTHON])
        packages = self._python / "Lib" / "site-packages"
        pip = "-m pip install -q --no-compile --platform win_amd64 --only-binary :all:"
        target = "--python-version", PYTHON_VERSION, "--target", packages
        subprocess.check_call([sys.executable, *pip.split(), *target, *PACKAGES.split()])
        (packages / "sitecustomize.py").write_text(SITECUSTOMIZE)
        stamp.write_text(wanted)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start Wine's services first and without a pipe, which they would keep open."""
        (self._folder / "prefix").mkdir(exist_ok=True)
        self._quietly("wineserver", "--persistent")
        try:
            self._quietly("wine", "wineboot")
            self._quietly("wine", "winecfg", "-v", "win10")
            # As users have it. Its python.exe is only a launcher, with a process id of its own.
            venv = "-m", "venv", "--without-pip", "--system-site-packages"
            if self._run(self._python / "python.exe", *venv, windows_path(self._folder / "venv")):
                sys.exit("Wine can't run Windows' Python. On Debian, install the package wine64 too.")
            yield
        finally:
            self._quietly("wineserver", "--kill")  # only the processes of this prefix

    def pytest(self, *options: str, **variables: str) -> int:
        python = self._folder / "venv" / "Scripts" / "python.exe"
        line = (
            python,
            "-m",
            "pytest",
            "-p",
            "no:cacheprovider",
            "tests/integration/operating_systems",
            *options,
        )
        return self._run(*line, **variables)

    def _quietly(self, *line: str) -> None:
        nothing = subprocess.DEVNULL
        subprocess.call(line, env=self._environment, stdin=nothing, stdout=nothing, stderr=nothing)

    def _run(self, *line: str | Path, **variables: str) -> int:
        """Under Wine 8, Python can write to a pipe, but not to a file that Linux has opened."""
        with subprocess.Popen(
            ["wine", *line],
            env=self._environment | variables,
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        ) as process:
            while data := process.stdout.read1():
                sys.stdout.buffer.write(data)
                sys.stdout.flush()
        return process.returncode


@contextmanager
def running_rabbitmq() -> Iterator[dict[str, str]]:
    """Start RabbitMQ if it is installed, and give the variable that names it."""
    settings.configure(INSTALLED_APPS=["django_backwave"])
    django.setup()
    from tests.amqp import rabbitmq_server  # it imports our models

    if not rabbitmq_server.PROGRAM:
        yield {}
        return
    with tempfile.TemporaryDirectory(prefix="backwave-") as folder:
        node = rabbitmq_server.RabbitMQServer(Path(folder))
        try:
            node.start()
            yield {"BACKWAVE_TEST_RABBITMQ_PORT": str(node.port)}
        finally:
            node.kill()


def main(folder: str, *options: str) -> int:
    """Run all tests on SQLite, and those about the database on PostgreSQL."""
    if not (shutil.which("wine") and shutil.which("wineserver")):
        sys.exit("These tests need Wine: on Debian, install the packages wine and wine64.")
    wine = Wine(Path(folder).resolve())
    wine.install()
    with wine.running():
        with running_rabbitmq() as variables:
            codes = {wine.pytest(*options, BACKWAVE_TEST_DATABASE="sqlite", **variables)}
        with PostgresServer() as server:
            variables = {"BACKWAVE_TEST_POSTGRES_URL": server.url("backwave")}
            codes.add(wine.pytest("-m", "database", *options, BACKWAVE_TEST_DATABASE="postgres", **variables))
    # With -k, one of the two runs may have no test.
    return int(codes - {pytest.ExitCode.NO_TESTS_COLLECTED} != {pytest.ExitCode.OK})


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
